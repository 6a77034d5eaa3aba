//! `--bootstrap`: works on running brokers instead of a data directory.

use crate::failure::{CONNECTION_SETTINGS, Failure, Outcome};
use annals::client::{ClientOptions, ClientTls, Mechanism};
use annals::{Broker, ErrorKind};
use clap::Args;
use std::path::PathBuf;
use std::{env, fs};

/// A password is no argument, because other users can see those.
const PASSWORD_VARIABLE: &str = "ANNALS_PASSWORD";

#[derive(Args, Debug, Default)]
pub struct Bootstrap {
    /// Work on these running brokers of annals or Kafka instead of the data directory. For topic,
    /// produce, consume, group and transaction.
    #[arg(long = "bootstrap", value_name = "HOST:PORT,...", global = true)]
    #[arg(help_heading = "Running brokers")]
    addresses: Option<String>,

    /// Connect with TLS, and trust the authorities in this PEM file.
    #[arg(long, value_name = "FILE", requires = "addresses", global = true)]
    #[arg(hide_short_help = true, help_heading = "Running brokers")]
    trust: Option<PathBuf>,

    /// Log in as this user, with the password in ANNALS_PASSWORD.
    #[arg(long, value_name = "NAME", requires = "addresses", global = true)]
    #[arg(hide_short_help = true, help_heading = "Running brokers")]
    user: Option<String>,

    /// How to log in: PLAIN, SCRAM-SHA-256 or SCRAM-SHA-512 [default: SCRAM-SHA-512].
    #[arg(long, value_name = "NAME", requires = "user", global = true)]
    #[arg(hide_short_help = true, help_heading = "Running brokers")]
    mechanism: Option<Mechanism>,
}

impl Bootstrap {
    pub fn is_given(&self) -> bool {
        self.addresses.is_some()
    }

    /// Connects to the brokers, if any were named.
    pub fn connect(&self) -> Option<Outcome<Broker>> {
        let addresses = self.addresses.as_ref()?;
        Some(self.options().and_then(|options| {
            options
                .connect(addresses)
                .map_err(|error| match error.kind() {
                    ErrorKind::InvalidInput => Failure::new(CONNECTION_SETTINGS, error),
                    _ => error.into(),
                })
        }))
    }

    fn options(&self) -> Outcome<ClientOptions> {
        let mut options = ClientOptions::new();
        if let Some(path) = &self.trust {
            let pem = fs::read(path).map_err(annals::Error::from);
            let tls = pem.and_then(ClientTls::from_pem);
            let tls =
                tls.map_err(|error| Failure::new(CONNECTION_SETTINGS, error.at(path.display())));
            options = options.tls(tls?);
        }
        if let Some(user) = &self.user {
            let password = env::var(PASSWORD_VARIABLE).map_err(|_| {
                let message = format!("{PASSWORD_VARIABLE} has no password for {user}");
                Failure::new(CONNECTION_SETTINGS, message)
            })?;
            let mechanism = self.mechanism.unwrap_or(Mechanism::ScramSha512);
            options = options.login(mechanism, user, password);
        }
        Ok(options)
    }
}

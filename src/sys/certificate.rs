//! What annals reads in an X.509 certificate itself (RFC 5280). rustls does all checks.

use crate::Result;
use serde::{Deserialize, Serialize};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use x509_cert::Certificate;
use x509_cert::der::Decode;

/// A certificate is due for renewal in the last tenth of its life, but not earlier than this.
const RENEWAL_TIME_MAX: Duration = Duration::from_secs(14 * 86_400);

/// When a certificate has to be renewed, and when it expires. Both are times since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Validity {
    expires_at: Duration,
    due_at: Duration,
}

impl Validity {
    /// That of the certificate in `chain` which expires first, or that of `authorities` if it ends
    /// earlier. One valid authority is enough, because an old one stays during a change.
    ///
    /// The certificates are in their binary form, and `chain` is not empty.
    pub(crate) fn of_chain<C: AsRef<[u8]>>(chain: &[C], authorities: &[C]) -> Result<Self> {
        let read =
            |all: &[C]| Result::<Vec<_>>::from_iter(all.iter().map(|it| Self::of(it.as_ref())));
        let of_authorities = read(authorities)?.into_iter().max();
        let first = read(chain)?.into_iter().chain(of_authorities).min();
        Ok(first.expect("a chain has a certificate"))
    }

    fn of(der: &[u8]) -> Result<Self> {
        let certificate = parse(der)?;
        let validity = certificate.tbs_certificate().validity();
        let expires_at = validity.not_after.to_unix_duration();
        let life = expires_at.saturating_sub(validity.not_before.to_unix_duration());
        Ok(Self {
            expires_at,
            due_at: expires_at - RENEWAL_TIME_MAX.min(life / 10),
        })
    }

    /// The time until the expiry. It is zero afterwards.
    #[cfg(any(feature = "cluster", feature = "http"))]
    pub(crate) fn time_left(self) -> Duration {
        self.expires_at.saturating_sub(now())
    }

    #[cfg(any(feature = "cluster", feature = "http"))]
    pub(crate) fn is_due(self) -> bool {
        now() >= self.due_at
    }
}

/// TLS goes by the clock of the system, also if the broker has another one.
#[allow(dead_code, reason = "only metrics and clusters ask for the time")]
fn now() -> Duration {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.unwrap_or_default()
}

/// The common name (CN) in the subject of a certificate.
#[cfg(feature = "kafka")]
pub(crate) fn common_name(der: &[u8]) -> Result<String> {
    let certificate = parse(der)?;
    let subject = certificate.tbs_certificate().subject();
    match subject.common_name() {
        Ok(Some(name)) if !name.value().is_empty() => Ok(name.value().into_owned()),
        _ => bail!(
            InvalidInput,
            "the subject of the certificate has no common name (CN): found {subject}"
        ),
    }
}

fn parse(der: &[u8]) -> Result<Certificate> {
    Certificate::from_der(der)
        .map_err(|error| error!(InvalidInput, "a certificate cannot be read: {error}"))
}

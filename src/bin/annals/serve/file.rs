//! The file with the settings and users of the Kafka server. `docs/kafka.md` describes it.

use crate::topic::Settings;
use crate::values::{parse_bytes, parse_duration};
use annals::TopicOptions;
use annals::kafka::{Access, KafkaOptions, MissingTopics, Operation, Resource, ServerTls};
use clap::Parser;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use toml::Value;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct File {
    listen: Option<String>,
    advertise: Option<String>,
    allow_insecure: bool,
    create_topics_on_first_use: Option<bool>,
    /// The options of `annals topic create`, with `_` for `-`.
    topic_defaults: BTreeMap<String, Value>,
    limits: Limits,
    tls: Option<Certificate>,
    users: BTreeMap<String, User>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Limits {
    request_bytes_max: Option<Value>,
    memory_bytes_max: Option<Value>,
    connections_max: Option<usize>,
    idle_max: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Certificate {
    certificate: PathBuf,
    key: PathBuf,
}

/// A user, with lists of names. A name that ends in `*` stands for all that begin like it.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct User {
    password: Option<String>,
    password_file: Option<PathBuf>,
    /// The user may do everything.
    admin: bool,
    read: Vec<String>,
    write: Vec<String>,
    administer: Vec<String>,
    /// The user may join these groups, commit for them, and delete them.
    groups: Vec<String>,
    /// The user may send transactions with these ids.
    transactional_ids: Vec<String>,
}

/// What a file says.
#[derive(Default)]
pub struct Config {
    /// Where to serve Kafka's clients.
    pub listen: Option<String>,
    pub has_users: bool,
    pub options: KafkaOptions,
}

pub fn read(path: &Path) -> Result<Config, String> {
    let text = read_text(path)?;
    let file: File = toml::from_str(&text).map_err(|error| {
        // The full message would quote the line, which may have a password.
        let before = error.span().and_then(|span| text.get(..span.start));
        let line = before.unwrap_or_default().matches('\n').count() + 1;
        format!("{}, line {line}: {}", path.display(), error.message())
    })?;
    let (listen, has_users) = (file.listen.clone(), !file.users.is_empty());
    let options = file.into_options(path.parent().unwrap_or(Path::new("")));
    let options = options.map_err(|error| format!("{}: {error}", path.display()))?;
    Ok(Config {
        listen,
        has_users,
        options,
    })
}

fn read_text(path: &Path) -> Result<String, String> {
    fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))
}

impl File {
    /// Relative paths in the file begin at `directory`.
    fn into_options(self, directory: &Path) -> Result<KafkaOptions, String> {
        let defaults = topic_defaults(&self.topic_defaults)?;
        let mut options = self
            .limits
            .apply(KafkaOptions::new().topic_defaults(defaults))?;
        if let Some(address) = self.advertise {
            options = options.advertise(address);
        }
        if self.allow_insecure {
            options = options.allow_insecure();
        }
        if self.create_topics_on_first_use == Some(false) {
            options = options.missing_topics(MissingTopics::Refuse);
        }
        if let Some(Certificate { certificate, key }) = self.tls {
            let certificate = read_text(&directory.join(certificate))?;
            let tls = ServerTls::from_pem(certificate, read_text(&directory.join(key))?);
            options = options.tls(tls.map_err(|error| format!("tls: {error}"))?);
        }
        let mut users = self.users;
        for (name, user) in &mut users {
            let password = user.check().and_then(|()| user.take_password(directory));
            let password = password.map_err(|error| format!("users.{name}: {error}"))?;
            options = options.user(name, password);
        }
        // A user whom a client has added can log in, but has no rights in this file.
        if !users.is_empty() {
            options = options.authorize(move |access| {
                let user = access.user.and_then(|name| users.get(name));
                user.is_some_and(|user| user.may(access))
            });
        }
        Ok(options)
    }
}

/// Says why the value of a setting was refused. clap's own message speaks of a command line.
fn describe(error: &clap::Error, value: &str) -> String {
    let allowed = error.get(clap::error::ContextKind::ValidValue);
    match (std::error::Error::source(error), allowed) {
        (Some(reason), _) => format!("invalid value '{value}': {reason}"),
        (None, Some(allowed)) => format!("invalid value '{value}': expected one of {allowed}"),
        (None, None) => "there is no such setting".to_owned(),
    }
}

fn topic_defaults(values: &BTreeMap<String, Value>) -> Result<TopicOptions, String> {
    #[derive(Parser)]
    #[command(no_binary_name = true, disable_help_flag = true)]
    struct Arguments {
        #[command(flatten)]
        settings: Settings,
    }

    let mut options = TopicOptions::new();
    for (name, value) in values {
        let wrong = |reason: &str| format!("topic_defaults.{name}: {reason}");
        let value = to_text(value).map_err(|reason| wrong(&reason))?;
        let parsed = Arguments::try_parse_from([format!("--{}={value}", name.replace('_', "-"))]);
        let parsed = parsed.map_err(|error| wrong(&describe(&error, &value)))?;
        options = parsed.settings.apply(options);
    }
    Ok(options)
}

fn to_text(value: &Value) -> Result<String, String> {
    match value {
        Value::String(text) => Ok(text.clone()),
        Value::Integer(number) => Ok(number.to_string()),
        other => Err(format!(
            "expected a string or an integer, found a {}",
            other.type_str()
        )),
    }
}

impl Limits {
    fn apply(&self, mut options: KafkaOptions) -> Result<KafkaOptions, String> {
        let size = |name: &str, value: &Value| {
            let bytes = to_text(value).and_then(|text| parse_bytes(&text));
            let bytes = bytes.map_err(|error| format!("limits.{name}: {error}"))?;
            Ok::<_, String>(usize::try_from(bytes).unwrap_or(usize::MAX))
        };
        if let Some(value) = &self.request_bytes_max {
            options = options.request_bytes_max(size("request_bytes_max", value)?);
        }
        if let Some(value) = &self.memory_bytes_max {
            options = options.memory_bytes_max(size("memory_bytes_max", value)?);
        }
        if let Some(count) = self.connections_max {
            options = options.connections_max(count);
        }
        if let Some(text) = &self.idle_max {
            let time = parse_duration(text).map_err(|error| format!("limits.idle_max: {error}"));
            options = options.idle_max(time?);
        }
        Ok(options)
    }
}

impl User {
    fn check(&self) -> Result<(), String> {
        let names = [
            &self.read,
            &self.write,
            &self.administer,
            &self.groups,
            &self.transactional_ids,
        ];
        let mut names = names.into_iter().flatten().peekable();
        if !self.admin && names.peek().is_none() {
            return Err("the user may do nothing: add read, write, administer or admin".into());
        }
        match names.find(|name| name.strip_suffix('*').unwrap_or(name).contains('*')) {
            Some(name) => Err(format!("{name:?}: a name can have a * only at its end")),
            None => Ok(()),
        }
    }

    fn take_password(&mut self, directory: &Path) -> Result<String, String> {
        match (self.password.take(), &self.password_file) {
            (Some(password), None) => Ok(password),
            (None, Some(path)) => {
                let text = read_text(&directory.join(path))?;
                Ok(text.trim_end_matches(['\r', '\n']).to_owned())
            }
            _ => Err("expected either password or password_file".into()),
        }
    }

    fn may(&self, access: &Access<'_>) -> bool {
        let (patterns, name) = match (access.operation, access.resource) {
            _ if self.admin => return true,
            (Operation::Read, Resource::Topic(name)) => (&self.read, name),
            (Operation::Write, Resource::Topic(name)) => (&self.write, name),
            (Operation::Administer, Resource::Topic(name)) => (&self.administer, name),
            (_, Resource::Group(name)) => (&self.groups, name),
            (_, Resource::TransactionalId(name)) => (&self.transactional_ids, name),
            _ => return false,
        };
        patterns.iter().any(|it| match it.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => name == it,
        })
    }
}

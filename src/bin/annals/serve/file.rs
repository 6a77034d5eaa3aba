//! The file with the settings of a server. `docs/server.md` describes it.

use crate::settings::Settings;
use crate::values::{parse_bytes, parse_duration};
use annals::http::Host;
use annals::kafka::{
    Access, KafkaOptions, Listener, MissingTopics, Operation, Resource, ServerTls,
};
use annals::{BrokerOptions, TopicOptions};
use clap::Parser;
use serde::{Deserialize, Deserializer, de};
use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use toml::Value;

/// What a file says. Its paths are not yet relative to its directory.
#[derive(Clone, Default, Deserialize, PartialEq)]
#[serde(default, deny_unknown_fields)]
pub struct File {
    /// Where to serve Kafka's clients.
    pub listen: Option<String>,
    advertise: Option<String>,
    allow_insecure: bool,
    allow_fewer_replicas: bool,
    create_topics_on_first_use: Option<bool>,
    pub http: Option<SocketAddr>,
    pub metrics: Option<SocketAddr>,
    allow_hosts: Vec<String>,
    pub must_exist: bool,
    pub broker: BrokerSection,
    #[cfg(feature = "cluster")]
    pub cluster: ClusterSection,
    /// The options of `annals topic create`, with `_` for `-`.
    topic_defaults: BTreeMap<String, Value>,
    limits: Limits,
    tls: Option<Certificate>,
    listeners: BTreeMap<String, ListenerSection>,
    users: BTreeMap<String, User>,
    #[serde(skip)]
    path: PathBuf,
}

/// A size, as a number or as a text such as `10GiB`.
#[derive(Clone, Copy, PartialEq)]
pub struct Size(pub u64);

/// A time, as a text such as `10min`.
#[derive(Clone, Copy, PartialEq)]
pub struct Time(pub Duration);

#[derive(Clone, Default, Deserialize, PartialEq)]
#[serde(default, deny_unknown_fields)]
pub struct BrokerSection {
    disk_bytes_max: Option<Size>,
    unsynced_bytes_max: Option<Size>,
    open_files_max: Option<usize>,
    offsets_retention: Option<Time>,
    pub write_mode: Option<crate::WriteMode>,
}

/// The same as the options on the command line.
#[cfg(feature = "cluster")]
#[derive(Clone, Default, Deserialize, PartialEq)]
#[serde(default, deny_unknown_fields)]
pub struct ClusterSection {
    pub broker: Option<String>,
    pub peers: Vec<String>,
    pub name: Option<String>,
    pub rack: Option<String>,
    pub listen: Option<String>,
    pub round_trip_max: Option<Time>,
    pub reserved_bytes: Option<Size>,
    pub tls: Option<PathBuf>,
}

#[derive(Clone, Default, Deserialize, PartialEq)]
#[serde(default, deny_unknown_fields)]
struct Limits {
    request_bytes_max: Option<Size>,
    memory_bytes_max: Option<Size>,
    connections_max: Option<usize>,
    idle_max: Option<Time>,
    partitions_max: Option<usize>,
    topic_partitions_max: Option<u32>,
}

#[derive(Clone, Deserialize, PartialEq)]
#[serde(deny_unknown_fields)]
struct Certificate {
    certificate: PathBuf,
    key: PathBuf,
    client_authority: Option<PathBuf>,
}

#[derive(Clone, Deserialize, PartialEq)]
#[serde(deny_unknown_fields)]
struct ListenerSection {
    listen: String,
    advertise: Option<String>,
    tls: Option<Certificate>,
}

/// A user, with lists of names. A name that ends in `*` stands for all that begin like it.
///
/// A user without a password logs in with a certificate, or was added with Kafka's tools.
#[derive(Clone, Default, Deserialize, PartialEq)]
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

/// What follows from a file and from the files that it names.
pub struct Security {
    pub kafka: KafkaOptions,
    /// By the user: the passwords of those who may use the console.
    pub admins: BTreeMap<String, String>,
}

impl File {
    pub fn read(path: &Path) -> Result<Self, String> {
        let text = read_text(path)?;
        let file: Self = toml::from_str(&text).map_err(|error| {
            // The full message would quote the line, which may have a password.
            let before = error.span().and_then(|span| text.get(..span.start));
            let line = before.unwrap_or_default().matches('\n').count() + 1;
            format!("{}, line {line}: {}", path.display(), error.message())
        })?;
        let path = path.to_owned();
        Ok(Self { path, ..file })
    }

    /// Relative paths in the file begin at its directory.
    pub fn resolve(&self, path: &Path) -> PathBuf {
        self.path.parent().unwrap_or(Path::new("")).join(path)
    }

    /// Adds the path of the file to the description of a mistake in it.
    pub fn blame(&self, mistake: String) -> String {
        format!("{}: {mistake}", self.path.display())
    }

    /// Whether Kafka's clients have to log in.
    pub fn has_logins(&self) -> bool {
        !self.users.is_empty() || self.has_client_authority()
    }

    fn has_client_authority(&self) -> bool {
        self.certificates().any(|it| it.client_authority.is_some())
    }

    /// Whether the file has anything that only Kafka's clients would meet.
    pub fn concerns_kafka(&self) -> bool {
        self.advertise.is_some()
            || self.allow_insecure
            || self.allow_fewer_replicas
            || self.create_topics_on_first_use.is_some()
            || !self.topic_defaults.is_empty()
            || self.limits != Limits::default()
            || self.tls.is_some()
            || !self.listeners.is_empty()
    }

    fn certificates(&self) -> impl Iterator<Item = &Certificate> {
        let further = self.listeners.values().flat_map(|it| &it.tls);
        self.tls.iter().chain(further)
    }

    pub fn certificate_paths(&self) -> Vec<PathBuf> {
        let paths = self.certificates().flat_map(|it| {
            let own = [&it.certificate, &it.key];
            own.into_iter().chain(&it.client_authority)
        });
        paths.map(|path| self.resolve(path)).collect()
    }

    pub fn listener_names(&self) -> impl Iterator<Item = &String> {
        self.listeners.keys()
    }

    pub fn hosts(&self) -> Result<Vec<Host>, String> {
        let parse = |name: &String| {
            name.parse()
                .map_err(|error| format!("allow_hosts: {error}"))
        };
        let hosts = Result::from_iter(self.allow_hosts.iter().map(parse));
        hosts.map_err(|error| self.blame(error))
    }

    /// Whether the files differ in something that a running server cannot change.
    pub fn needs_restart(&self, other: &Self) -> bool {
        let fixed_part = |file: &Self| {
            let mut file = file.clone();
            file.users.clear();
            file.tls = None;
            file.listeners.values_mut().for_each(|it| it.tls = None);
            file
        };
        fixed_part(self) != fixed_part(other)
    }

    /// Reads the certificates and the passwords.
    pub fn load(&self) -> Result<Security, String> {
        let options = self.kafka_options();
        (options.and_then(|it| self.add_users(it))).map_err(|error| self.blame(error))
    }

    fn kafka_options(&self) -> Result<KafkaOptions, String> {
        let defaults = topic_defaults(&self.topic_defaults)?;
        let mut options = (self.limits).apply(KafkaOptions::new().topic_defaults(defaults));
        if let Some(address) = &self.advertise {
            options = options.advertise(address);
        }
        if self.allow_insecure {
            options = options.allow_insecure();
        }
        if self.allow_fewer_replicas {
            options = options.allow_fewer_replicas();
        }
        if self.create_topics_on_first_use == Some(false) {
            options = options.missing_topics(MissingTopics::Refuse);
        }
        if let Some(files) = &self.tls {
            options = options.tls(self.tls(files).map_err(|error| format!("tls: {error}"))?);
        }
        for (name, section) in &self.listeners {
            let mut listener = Listener::new(name, &section.listen);
            if let Some(address) = &section.advertise {
                listener = listener.advertise(address);
            }
            if let Some(files) = &section.tls {
                let wrong = |error| format!("listeners.{name}.tls: {error}");
                listener = listener.tls(self.tls(files).map_err(wrong)?);
            }
            options = options.listener(listener);
        }
        Ok(options)
    }

    fn tls(&self, files: &Certificate) -> Result<ServerTls, String> {
        let read = |path| read_text(&self.resolve(path));
        let mut tls = ServerTls::from_pem(read(&files.certificate)?, read(&files.key)?);
        if let Some(path) = &files.client_authority {
            let authorities = read(path)?;
            tls = tls.and_then(|tls| tls.client_authority(authorities));
        }
        tls.map_err(|error| error.to_string())
    }

    fn add_users(&self, mut kafka: KafkaOptions) -> Result<Security, String> {
        let (mut admins, mut can_log_in) = (BTreeMap::new(), self.has_client_authority());
        for (name, user) in &self.users {
            let password = user.check().and_then(|()| self.password_of(user));
            let Some(password) = password.map_err(|error| format!("users.{name}: {error}"))? else {
                continue;
            };
            kafka = kafka.user(name, &password);
            can_log_in = true;
            if user.admin {
                admins.insert(name.clone(), password);
            }
        }
        if !self.users.is_empty() && !can_log_in {
            let expected = "expected a password or password_file, or else tls.client_authority";
            return Err(format!("users: nobody can log in: {expected}"));
        }
        // A user who is not in this file has only what access control lists allow. That also holds
        // if the last user is removed, while certificates still log in.
        if self.has_logins() {
            let users = self.users.clone();
            kafka = kafka.authorize(move |access| {
                let user = access.user.and_then(|name| users.get(name));
                user.is_some_and(|user| user.may(access))
            });
        }
        Ok(Security { kafka, admins })
    }

    fn password_of(&self, user: &User) -> Result<Option<String>, String> {
        match (&user.password, &user.password_file) {
            (password, None) => Ok(password.clone()),
            (None, Some(path)) => {
                let text = read_text(&self.resolve(path))?;
                Ok(Some(text.trim_end_matches(['\r', '\n']).to_owned()))
            }
            (Some(_), Some(_)) => Err("expected either password or password_file".into()),
        }
    }
}

fn read_text(path: &Path) -> Result<String, String> {
    fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))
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

impl<'de> Deserialize<'de> for Size {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let bytes = to_text(&Value::deserialize(from)?).and_then(|text| parse_bytes(&text));
        bytes.map(Self).map_err(de::Error::custom)
    }
}

impl<'de> Deserialize<'de> for Time {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let time = parse_duration(&String::deserialize(from)?);
        time.map(Self).map_err(de::Error::custom)
    }
}

impl Size {
    fn to_usize(self) -> usize {
        usize::try_from(self.0).unwrap_or(usize::MAX)
    }
}

impl BrokerSection {
    pub fn apply(&self, mut options: BrokerOptions) -> BrokerOptions {
        if let Some(Size(bytes)) = self.disk_bytes_max {
            options = options.disk_bytes_max(bytes);
        }
        if let Some(Size(bytes)) = self.unsynced_bytes_max {
            options = options.unsynced_bytes_max(bytes);
        }
        if let Some(count) = self.open_files_max {
            options = options.open_files_max(count);
        }
        if let Some(Time(time)) = self.offsets_retention {
            options = options.offsets_retention(time);
        }
        options
    }
}

impl Limits {
    fn apply(&self, mut options: KafkaOptions) -> KafkaOptions {
        if let Some(size) = self.request_bytes_max {
            options = options.request_bytes_max(size.to_usize());
        }
        if let Some(size) = self.memory_bytes_max {
            options = options.memory_bytes_max(size.to_usize());
        }
        if let Some(count) = self.connections_max {
            options = options.connections_max(count);
        }
        if let Some(Time(time)) = self.idle_max {
            options = options.idle_max(time);
        }
        if let Some(count) = self.partitions_max {
            options = options.partitions_max(count);
        }
        if let Some(count) = self.topic_partitions_max {
            options = options.topic_partitions_max(count);
        }
        options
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
        let mut names = names.into_iter().flatten();
        match names.find(|name| name.strip_suffix('*').unwrap_or(name).contains('*')) {
            Some(name) => Err(format!("{name:?}: a name can have a * only at its end")),
            None => Ok(()),
        }
    }

    fn may(&self, access: &Access<'_>) -> bool {
        use Operation::*;
        let (patterns, name) = match (access.operation, access.resource) {
            _ if self.admin => return true,
            (Read, Resource::Topic(name)) => (&self.read, name),
            (Write, Resource::Topic(name)) => (&self.write, name),
            (Create | Delete | Alter | AlterConfigs, Resource::Topic(name)) => {
                (&self.administer, name)
            }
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

//! The users who can log in: those of the options, and those that clients have added.
//!
//! The added ones are records of a compacted topic, so they survive a restart and all brokers of a
//! cluster know them. The key is the number of the hash function and the user's name. The value is
//! the [`Credential`] as JSON.

use crate::Result;
use crate::broker::Broker;
use crate::broker::partition::Change;
use crate::consumer::table::Table;
use crate::kafka::server::scram::{Credential, Hash, secret_bytes};
use crate::kafka::server::stored::StoredTable;
use crate::storage::topic_kind::USERS_TOPIC;
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// By the name of the user.
pub(crate) type Credentials = BTreeMap<String, BTreeMap<Hash, Credential>>;

pub(crate) struct Users {
    configured: Mutex<Credentials>,
    /// A copy of `table`, so that no login waits for the leader of that topic.
    stored: Mutex<Credentials>,
    table: StoredTable,
    /// Salts are derived from this, so that a user who does not exist has a constant one, too.
    salt_key: [u8; 32],
}

impl Users {
    pub(crate) fn new(broker: &Broker, passwords: BTreeMap<String, String>) -> Result<Self> {
        let users = Self {
            configured: Mutex::default(),
            stored: Mutex::default(),
            table: StoredTable::new(broker, USERS_TOPIC),
            salt_key: secret_bytes()?,
        };
        users.configure(passwords);
        Ok(users)
    }

    /// Replaces the users of the options.
    pub(crate) fn configure(&self, passwords: BTreeMap<String, String>) {
        let derive = |(name, password): (String, String)| {
            let credential =
                |hash| Credential::from_password(hash, &password, self.salt(&name, hash));
            let credentials = Hash::ALL.map(|hash| (hash, credential(hash)));
            (name, credentials.into())
        };
        let configured = passwords.into_iter().map(derive).collect();
        *self.configured.lock() = configured;
    }

    /// Takes over the changes of the stored users. In a cluster, this waits for a leader.
    pub(crate) fn refresh(&self) -> Result<()> {
        let entry = |(key, value): (&[u8], &[u8])| {
            let (number, name) = key.split_first()?;
            let hash = Hash::ALL.into_iter().find(|it| *it as u8 == *number)?;
            Some((String::from_utf8(name.to_vec()).ok()?, hash, decode(value)?))
        };
        self.table.read_if_changed(|table| {
            let (entries, mut stored) = (
                table.into_iter().flat_map(<Table>::iter),
                Credentials::new(),
            );
            for (name, hash, credential) in entries.filter_map(entry) {
                stored.entry(name).or_default().insert(hash, credential);
            }
            *self.stored.lock() = stored;
            Ok(())
        })
    }

    /// Whether the user is from the options. No client can give such a user a password.
    pub(crate) fn is_configured(&self, name: &str) -> bool {
        self.configured.lock().contains_key(name)
    }

    /// Whether the user has any password.
    pub(crate) fn exists(&self, name: &str) -> bool {
        self.is_configured(name) || self.stored.lock().contains_key(name)
    }

    fn salt(&self, name: &str, hash: Hash) -> Vec<u8> {
        hash.hmac(&self.salt_key, name.as_bytes())[..16].to_vec()
    }

    /// The user's credential for one hash function, if there is one.
    pub(crate) fn find(&self, name: &str, hash: Hash) -> Option<Credential> {
        let configured = self.configured.lock().get(name).map(|it| it[&hash].clone());
        configured.or_else(|| self.find_stored(name, hash))
    }

    /// Like [`Users::find`], also if a user of the options hides the stored one.
    pub(crate) fn find_stored(&self, name: &str, hash: Hash) -> Option<Credential> {
        self.stored.lock().get(name)?.get(&hash).cloned()
    }

    /// Stands in for a user who does not exist, so that a login does not reveal who does.
    pub(crate) fn decoy(&self, name: &str, hash: Hash) -> Credential {
        Credential::unusable(self.salt(name, hash))
    }

    pub(crate) fn all(&self) -> Result<Credentials> {
        self.refresh()?;
        let mut all = self.stored.lock().clone();
        all.extend(self.configured.lock().clone());
        Ok(all)
    }

    /// Sets or removes credentials of a user, all or none of them. Blocks until that is durable.
    pub(crate) fn store(&self, name: &str, changes: &[(Hash, Option<Credential>)]) -> Result<()> {
        let encode = |it: &Credential| serde_json::to_vec(it).expect("numbers fit into JSON");
        let changes = changes.iter().map(|(hash, credential)| Change {
            key: key(name, *hash),
            value: credential.as_ref().map(encode),
        });
        self.table.store(&Vec::from_iter(changes))?;
        self.refresh()
    }
}

fn key(name: &str, hash: Hash) -> Vec<u8> {
    [&[hash as u8], name.as_bytes()].concat()
}

/// A value that cannot be decoded lets nobody log in.
fn decode(value: &[u8]) -> Option<Credential> {
    serde_json::from_slice(value).ok()
}

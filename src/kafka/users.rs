//! The users who can log in: those of the options, and those that clients have added.
//!
//! The added ones are records of a compacted topic, so they survive a restart and all brokers of a
//! cluster know them. The key is the number of the hash function and the user's name. The value is
//! the [`Credential`] as JSON.

use crate::Result;
use crate::broker::Broker;
use crate::kafka::scram::{Credential, Hash, secret_bytes};
use crate::kafka::stored::{Change, StoredTable};
use crate::topic::USERS_TOPIC;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};

pub(crate) type Credentials = BTreeMap<(String, Hash), Credential>;

pub(crate) struct Users {
    configured: Mutex<Credentials>,
    stored: StoredTable,
    /// Salts are derived from this, so that a user who does not exist has a constant one, too.
    salt_key: [u8; 32],
}

impl Users {
    pub(crate) fn new(broker: &Broker, passwords: BTreeMap<String, String>) -> Result<Self> {
        let users = Self {
            configured: Mutex::default(),
            stored: StoredTable::new(broker, USERS_TOPIC),
            salt_key: secret_bytes()?,
        };
        users.configure(passwords);
        Ok(users)
    }

    /// Replaces the users of the options. Returns the names of those that are gone.
    pub(crate) fn configure(&self, passwords: BTreeMap<String, String>) -> BTreeSet<String> {
        let mut new = Credentials::new();
        for (name, password) in &passwords {
            for hash in Hash::ALL {
                let credential = Credential::from_password(hash, password, self.salt(name, hash));
                new.insert((name.clone(), hash), credential);
            }
        }
        let old = std::mem::replace(&mut *self.configured.lock(), new);
        let names = old.into_keys().map(|(name, _)| name);
        names.filter(|name| !passwords.contains_key(name)).collect()
    }

    /// Whether the user is from the options. No client can change such a user.
    pub(crate) fn is_configured(&self, name: &str) -> bool {
        let key = (name.to_owned(), Hash::Sha256);
        self.configured.lock().contains_key(&key)
    }

    fn salt(&self, name: &str, hash: Hash) -> Vec<u8> {
        hash.hmac(&self.salt_key, name.as_bytes())[..16].to_vec()
    }

    /// The user's credential for one hash function, if there is one.
    pub(crate) fn find(&self, name: &str, hash: Hash) -> Result<Option<Credential>> {
        if let Some(credential) = self.configured.lock().get(&(name.to_owned(), hash)) {
            return Ok(Some(credential.clone()));
        }
        let found = self
            .stored
            .read(|table| table.latest(&key(name, hash)).and_then(decode))?;
        Ok(found.flatten())
    }

    /// Stands in for a user who does not exist, so that a login does not reveal who does.
    pub(crate) fn decoy(&self, name: &str, hash: Hash) -> Credential {
        Credential::unusable(self.salt(name, hash))
    }

    pub(crate) fn all(&self) -> Result<Credentials> {
        let entry = |(key, value): (&[u8], &[u8])| {
            let (number, name) = key.split_first()?;
            let hash = Hash::ALL.into_iter().find(|it| *it as u8 == *number)?;
            let name = String::from_utf8(name.to_vec()).ok()?;
            Some(((name, hash), decode(value)?))
        };
        let stored = self
            .stored
            .read(|table| table.iter().filter_map(entry).collect())?;
        let mut all: Credentials = stored.unwrap_or_default();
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
        self.stored.store(&Vec::from_iter(changes))
    }
}

fn key(name: &str, hash: Hash) -> Vec<u8> {
    [&[hash as u8], name.as_bytes()].concat()
}

/// A value that cannot be decoded lets nobody log in.
fn decode(value: &[u8]) -> Option<Credential> {
    serde_json::from_slice(value).ok()
}

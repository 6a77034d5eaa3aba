//! The names of topics, which are also the names of their directories.
//!
//! A data directory can be moved between systems. So a new topic needs a name that works on all of
//! them, also on Windows and macOS. A topic that exists is opened wherever that is possible.

use crate::error::{Reason, unless};
#[cfg(any(feature = "cluster", feature = "kafka"))]
use crate::storage::topic_kind::{ACLS_TOPIC, USERS_TOPIC};
use crate::sys::disk::Directory;
use crate::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, Weak};

/// A record with this key says that the topic has lost entries, which may have denied something.
#[cfg(any(feature = "cluster", feature = "kafka"))]
pub(crate) const LOST_ACLS_KEY: &[u8] = b"lost";

/// Whether a topic has logins or rights. It takes records also when others fill the disk, so that an
/// administrator can stop them.
#[cfg(any(feature = "cluster", feature = "kafka"))]
pub(crate) fn is_for_security(name: &str) -> bool {
    [ACLS_TOPIC, USERS_TOPIC].contains(&name)
}

/// Kafka's rule for the names of topics and groups.
pub(crate) fn check_name(name: &str) -> Result<()> {
    let is_good = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if !(1..=249).contains(&name.len()) || !name.bytes().all(is_good) || name == "." || name == ".."
    {
        return Err(invalid_name(format!(
            "{name:?} is no name: it has to consist of 1 to 249 letters, digits, '.', '_' and '-'"
        )));
    }
    Ok(())
}

/// Fails if Windows would not accept `name` for a directory.
pub(crate) fn ensure_portable(name: &str) -> Result<()> {
    let stem = name.split('.').next().unwrap_or(name);
    let reason = match stem.to_ascii_lowercase().as_bytes() {
        b"con" | b"prn" | b"aux" | b"nul" => format!("{stem} is the name of a device"),
        [b'c', b'o', b'm', digit] | [b'l', b'p', b't', digit] if digit.is_ascii_digit() => {
            format!("{stem} is the name of a device")
        }
        _ if name.ends_with('.') => "no name may end with a dot".to_owned(),
        _ => return Ok(()),
    };
    Err(invalid_name(format!(
        "{name:?} cannot be the name of a topic, because it has to work on all systems, and on \
         Windows {reason}"
    )))
}

fn invalid_name(message: String) -> Error {
    Error::new(ErrorKind::InvalidInput, message).because(Reason::InvalidName)
}

/// The error for a new topic whose name differs from `other` only in the case of its letters.
pub(crate) fn differs_only_in_case(name: &str, other: &str) -> Error {
    invalid_name(format!(
        "topic {name} cannot be created beside {other}, because Windows and macOS ignore the case \
         of letters in the names of directories"
    ))
}

/// Checks the names of new topics, without listing all topics each time.
#[derive(Default)]
pub(crate) struct NewNames {
    /// By their lower case: the names that the directory had at the first use, and all later ones.
    /// Some may have been deleted since.
    spellings: Mutex<Option<HashMap<String, Spelling>>>,
}

struct Spelling {
    name: String,
    /// Alive while the topic is being created.
    claim: Weak<()>,
}

/// Keeps other spellings of a name from being used while its topic is created.
pub(crate) type Claim = Arc<()>;

impl NewNames {
    /// Fails if no topic may be created in `parent` with this name. No topic has it yet.
    pub(crate) fn claim(&self, parent: &dyn Directory, name: &str) -> Result<Claim> {
        ensure_portable(name)?;
        let entry = |name: String, claim| (name.to_ascii_lowercase(), Spelling { name, claim });
        let mut spellings = self.spellings.lock();
        let spellings = match &mut *spellings {
            Some(spellings) => spellings,
            empty => {
                let names = parent.names()?.into_iter();
                empty.insert(names.map(|name| entry(name, Weak::new())).collect())
            }
        };
        if let Some(other) = spellings.get(&name.to_ascii_lowercase())
            && other.name != name
            && (other.claim.strong_count() > 0
                || unless(ErrorKind::NotFound, parent.open_directory(&other.name))?.is_some())
        {
            return Err(differs_only_in_case(name, &other.name));
        }
        let claim = Claim::default();
        spellings.extend([entry(name.to_owned(), Arc::downgrade(&claim))]);
        Ok(claim)
    }
}

//! What a server reads again while it runs: users, passwords and certificates.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use subtle::ConstantTimeEq;

/// Failed logins cause at most one warning in this time, with so much of the name.
const WARNING_INTERVAL: Duration = Duration::from_secs(1);
const NAME_CHARS_MAX: usize = 100;

/// Notices when files get another content. Tools that renew certificates send no signal.
pub struct Watched {
    paths: Vec<PathBuf>,
    /// `None` for a file that cannot be read.
    contents: Vec<Option<Vec<u8>>>,
}

impl Watched {
    pub fn new(paths: Vec<PathBuf>) -> Self {
        let contents = Vec::new();
        let mut watched = Self { paths, contents };
        watched.has_changed();
        watched
    }

    /// Whether a file differs from what it was at the last call.
    pub fn has_changed(&mut self) -> bool {
        let contents = self.paths.iter().map(|path| fs::read(path).ok()).collect();
        std::mem::replace(&mut self.contents, contents) != self.contents
    }
}

/// Those who may use the console. Clones share them.
#[derive(Clone, Default)]
pub struct Admins(Arc<Mutex<Logins>>);

#[derive(Default)]
struct Logins {
    /// By the user.
    passwords: BTreeMap<String, String>,
    failure_count: u64,
    warned_at: Option<Instant>,
}

impl Admins {
    pub fn set(&self, passwords: BTreeMap<String, String>) {
        self.0.lock().passwords = passwords;
    }

    /// Checks a login, and warns of wrong ones.
    pub fn has(&self, name: &str, password: &str) -> bool {
        let mut logins = self.0.lock();
        let is_same = |right: &String| right.as_bytes().ct_eq(password.as_bytes()).into();
        if !password.is_empty() && logins.passwords.get(name).is_some_and(is_same) {
            return true;
        }
        logins.failure_count += 1;
        if logins
            .warned_at
            .is_none_or(|it| it.elapsed() >= WARNING_INTERVAL)
        {
            logins.warned_at = Some(Instant::now());
            let user = String::from_iter(name.chars().take(NAME_CHARS_MAX));
            tracing::warn!(
                ?user,
                total = logins.failure_count,
                "a login to the console has failed"
            );
        }
        false
    }
}

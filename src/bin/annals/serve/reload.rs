//! What a server reads again while it runs: users, passwords and certificates.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use subtle::ConstantTimeEq;

/// Notices when files get another content. Tools that renew certificates send no signal.
#[derive(Default)]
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

/// By the user: the passwords of those who may use the console. Clones share them.
#[derive(Clone, Default)]
pub struct Admins(Arc<Mutex<BTreeMap<String, String>>>);

impl Admins {
    pub fn set(&self, passwords: BTreeMap<String, String>) {
        *self.0.lock() = passwords;
    }

    pub fn has(&self, name: &str, password: &str) -> bool {
        let is_same = |right: &String| right.as_bytes().ct_eq(password.as_bytes()).into();
        !password.is_empty() && self.0.lock().get(name).is_some_and(is_same)
    }
}

//! The two files of a replica beside its journal: `state` and `checkpoint`.
//!
//! `state` has Raft's hard state and the identity of the node. It is small, so a vote is stored
//! quickly however large the checkpoint is, and also while a checkpoint is being written.
//!
//! Each file is written whole under another name, and then renamed. So after a power cut it is
//! either the old one or the new one.

use crate::cluster::codec::{Wire, mirror};
use crate::cluster::types::{ClusterId, LogId, Vote};
use crate::sys::disk::Directory;
use crate::{ErrorKind, Result};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::sync::Arc;
use std::time::Duration;

const MAGIC: &[u8; 8] = b"annalcls";
const VERSION: u32 = 8;

pub(crate) type HardStateFile = AtomicFile<HardState>;
pub(crate) type CheckpointFile = AtomicFile<Checkpoint>;

/// The content of an [`AtomicFile`]. The default stands for a file that does not exist yet.
pub(crate) trait Content: Wire + Clone + Default {
    const FILE_NAME: &str;
}

/// What a replica must not forget, apart from its entries and its checkpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HardState {
    /// The id of the node or replica. It is never reused, not even by a new directory for the same
    /// broker.
    pub(crate) node: u64,
    /// The cluster that the shard belongs to. The catalog has none before it founds or joins one.
    pub(crate) cluster: Option<ClusterId>,
    /// The name that the user has given to the cluster. Only the catalog stores it.
    pub(crate) cluster_name: Option<String>,
    /// Counts how often the broker was started.
    pub(crate) starts: u64,
    /// Raft's vote: the latest term, and the candidate or leader in it.
    #[serde(with = "mirror")]
    pub(crate) vote: Option<Vote>,
    /// The last entry that was purged from the front of the journal.
    #[serde(with = "mirror")]
    pub(crate) purged: Option<LogId>,
    /// The index of an entry minus its offset in the journal.
    pub(crate) shift: u64,
}

impl Content for HardState {
    const FILE_NAME: &str = "state";
}

/// The replicated state at an entry up to which all partitions are synced. This is Raft's snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Checkpoint {
    /// The id of the replica, as in its [`HardState`].
    pub(crate) node: u64,
    /// The last entry that `state` includes.
    #[serde(with = "mirror")]
    pub(crate) applied: Option<LogId>,
    /// The encoded state. Empty if the replica has started without topics, and has written no
    /// checkpoint since.
    pub(crate) state: Arc<ByteBuf>,
    /// Whether `state` is a snapshot of the catalog that the local topics do not match yet.
    pub(crate) is_installing: bool,
}

impl Content for Checkpoint {
    const FILE_NAME: &str = "checkpoint";
}

/// A file that is replaced as a whole, and a cache of its content.
pub(crate) struct AtomicFile<T> {
    directory: Arc<dyn Directory>,
    /// The content on disk. It is locked only briefly, because the thread that sends heartbeats
    /// reads it.
    content: Mutex<T>,
    /// Held while the file is written. Taken before `content`.
    writing: Mutex<()>,
}

impl<T: Content> AtomicFile<T> {
    /// Reads the file. If there is none, the content is the default.
    ///
    /// # Errors
    /// `Corrupt` if the file is damaged, `Unsupported` if another version has written it.
    pub(crate) fn open(directory: Arc<dyn Directory>) -> Result<Self> {
        let content = match directory.open_read_only(T::FILE_NAME) {
            Err(error) if error.kind() == ErrorKind::NotFound => T::default(),
            file => {
                let file = file?;
                let mut bytes = vec![0; file.len()? as usize];
                let len = file.read_at(&mut bytes, 0)?;
                parse(&bytes[..len])
                    .map_err(|error| error.at(directory.path().join(T::FILE_NAME).display()))?
            }
        };
        Ok(Self {
            directory,
            content: Mutex::new(content),
            writing: Mutex::new(()),
        })
    }

    pub(crate) fn get(&self) -> T {
        self.content.lock().clone()
    }

    /// Looks at the content without cloning it.
    pub(crate) fn with<R>(&self, look: impl FnOnce(&T) -> R) -> R {
        look(&self.content.lock())
    }

    /// Changes the content. It is on disk when this returns.
    pub(crate) fn update(&self, change: impl FnOnce(&mut T)) -> Result<()> {
        let _writing = self.writing.lock();
        let mut new = self.get();
        change(&mut new);
        let new_name = format!("{}-new", T::FILE_NAME);
        let file = wait_for_files(|| self.directory.create(&new_name))?;
        file.write_at(&to_file(&new), 0)?;
        file.sync()?;
        // Close the file first, because a rename needs a file descriptor too.
        drop(file);
        wait_for_files(|| self.directory.rename(&new_name, T::FILE_NAME))?;
        self.directory.sync()?;
        *self.content.lock() = new;
        Ok(())
    }
}

/// Retries `act` for five seconds while the process has too many open files, because an error would
/// stop the replica.
fn wait_for_files<T>(act: impl Fn() -> Result<T>) -> Result<T> {
    for _ in 0..50 {
        match act() {
            Err(error) if error.kind() == ErrorKind::TooManyFiles => {
                std::thread::sleep(Duration::from_millis(100))
            }
            result => return result,
        }
    }
    act()
}

/// Encodes the file: magic, version, the checksum of the body, and the body.
fn to_file(content: &impl Content) -> Vec<u8> {
    let body = content.to_bytes();
    let mut bytes = MAGIC.to_vec();
    bytes.extend(VERSION.to_le_bytes());
    bytes.extend(crc32fast::hash(&body).to_le_bytes());
    bytes.extend(body);
    bytes
}

fn parse<T: Content>(bytes: &[u8]) -> Result<T> {
    let damaged = || {
        error!(
            Corrupt,
            "the file is damaged: see \"Damage\" in docs/cluster.md"
        )
    };
    let rest = bytes.strip_prefix(MAGIC).ok_or_else(damaged)?;
    let (version, rest) = rest.split_first_chunk().ok_or_else(damaged)?;
    let (crc, body) = rest.split_first_chunk().ok_or_else(damaged)?;
    let version = u32::from_le_bytes(*version);
    if version != VERSION {
        bail!(
            Unsupported,
            "the file has version {version}, and this version of annals reads only version \
             {VERSION}: open the broker with the version of annals that wrote it"
        );
    }
    if *crc != crc32fast::hash(body).to_le_bytes() {
        return Err(damaged());
    }
    T::from_bytes(body)
}

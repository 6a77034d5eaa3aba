//! How frames get from one broker to another.

mod frames;
pub(super) mod guest;
pub(super) mod memory;
pub(super) mod tcp;
pub(super) mod tls;

use crate::Result;
use std::fmt;
use std::sync::Arc;

/// The kind of traffic that a frame belongs to.
///
/// Frames of one lane should not wait for those of another.
///
#[doc = example!(network)]
/// // A transport with a connection for each lane: a large fetch cannot delay an election.
/// let port = |lane| match lane {
///     Lane::Control => 7400,
///     Lane::Records => 7401,
///     Lane::Fetch => 7402,
/// };
/// assert_ne!(port(Lane::Control), port(Lane::Fetch));
#[doc = example!(end)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Lane {
    /// Short frames that must arrive in time.
    ///
    /// If they do not, the brokers elect another leader.
    Control,
    /// Frames with new records.
    Records,
    /// Frames with stored records, for a reader or a replica that catches up.
    Fetch,
}

/// The longest frame, in bytes.
pub(crate) const FRAME_LEN_MAX: u32 = 128 << 20;

/// Carries frames between brokers.
///
/// A frame can be lost, delayed, duplicated or reordered: the brokers retry where needed. Its
/// content must not be changed. A frame has up to 128 MiB.
///
#[doc = example!(network)]
/// /// Loses all frames to one address, to test a broken link.
/// #[derive(Debug)]
/// struct Broken<T>(T, &'static str);
///
/// impl<T: Transport> Transport for Broken<T> {
///     fn start(&self, inbox: Inbox) -> Result<()> {
///         self.0.start(inbox)
///     }
///     fn send(&self, to: &str, lane: Lane, frame: Vec<u8>) {
///         if to != self.1 {
///             self.0.send(to, lane, frame);
///         }
///     }
///     fn close(&self) {
///         self.0.close();
///     }
/// }
///
/// let cluster = Cluster::new(1, "one", Broken(network.transport("one"), "three"));
/// let broker = Broker::options().cluster(cluster).open_in_memory()?;
#[doc = example!(end)]
pub trait Transport: fmt::Debug + Send + Sync + 'static {
    /// Begins to deliver frames to `inbox`. Called once, when the broker is opened.
    ///
    /// # Errors
    /// The reason why no frame can arrive, for example that the address is in use.
    fn start(&self, inbox: Inbox) -> Result<()>;

    /// Sends a frame to the broker at the address `to`, without waiting.
    ///
    /// The frame is queued, or dropped if the queue is full.
    fn send(&self, to: &str, lane: Lane, frame: Vec<u8>);

    /// The reason why frames do not reach this address, if it is known.
    ///
    /// Error messages include it.
    fn trouble(&self, _to: &str) -> Option<String> {
        None
    }

    /// Stops the transport. No frame is delivered after this has returned.
    fn close(&self);
}

type Deliver = dyn Fn(&str, Vec<u8>) + Send + Sync;

/// Where a [`Transport`] delivers frames. Clones share the inbox.
///
#[doc = example!(network)]
/// /// A transport whose broker can reach only itself.
/// #[derive(Debug, Default)]
/// struct Loopback(std::sync::Mutex<Option<Inbox>>);
///
/// impl Transport for Loopback {
///     fn start(&self, inbox: Inbox) -> Result<()> {
///         *self.0.lock().unwrap() = Some(inbox);
///         Ok(())
///     }
///     fn send(&self, to: &str, _: Lane, frame: Vec<u8>) {
///         if let (Some(inbox), "one") = (&*self.0.lock().unwrap(), to) {
///             inbox.deliver("one", frame);
///         }
///     }
///     fn close(&self) {
///         *self.0.lock().unwrap() = None;
///     }
/// }
///
/// let broker = Broker::options().cluster(Cluster::new(1, "one", Loopback::default())).open_in_memory()?;
/// assert_eq!(broker.create_topic("orders", TopicOptions::new())?.name(), "orders");
#[doc = example!(end)]
#[derive(Clone)]
pub struct Inbox(Arc<Deliver>);

impl Inbox {
    pub(crate) fn new(deliver: impl Fn(&str, Vec<u8>) + Send + Sync + 'static) -> Self {
        Self(Arc::new(deliver))
    }

    /// Delivers a frame to the broker.
    ///
    /// `from` is the address at which the sender can be reached. This never blocks, and any thread
    /// may call it. The example of [`Inbox`] has a whole transport.
    ///
    #[doc = example!(network)]
    /// /// The thread of a transport that receives frames from a queue.
    /// fn receive(frames: std::sync::mpsc::Receiver<(String, Vec<u8>)>, inbox: Inbox) {
    ///     for (from, frame) in frames {
    ///         inbox.deliver(&from, frame);
    ///     }
    /// }
    #[doc = example!(end)]
    pub fn deliver(&self, from: &str, frame: Vec<u8>) {
        (self.0)(from, frame);
    }
}

impl fmt::Debug for Inbox {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Inbox").finish_non_exhaustive()
    }
}

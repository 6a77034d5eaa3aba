//! Faults that a test injects into requests.
//!
//! Each function for an API asks for the client's rights before it changes anything, and has a place
//! for a refusal in its response. So a fault refuses a request in that same way, and no such
//! function knows of faults.

use crate::Result;
use crate::kafka::server::access::Resource;
use crate::kafka::server::codes::{Answer, NETWORK_EXCEPTION, Refusal};
use crate::kafka::server::error_codes::{ErrorCodes, Place};
use crate::kafka::server::wire::StrBytes;
use parking_lot::Mutex;
use std::future::poll_fn;
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::{Duration, Instant};

/// A longer delay could overflow an `Instant`.
const DELAY_MAX: Duration = Duration::from_secs(86_400);

/// What goes wrong with the requests of Kafka's clients, and with which of them.
///
/// By default, a fault hits the next request of any kind, once. The first fault that fits a request
/// hits it.
///
/// ```
/// use annals::testing::{RequestFault, TestCluster};
///
/// let kafka = TestCluster::start()?;
/// // The records are stored, and the producer has to send them again, twice.
/// kafka.inject(RequestFault::lost_response().request("Produce").name("orders").count(2))?;
/// # Ok::<(), annals::Error>(())
/// ```
#[derive(Clone, Debug)]
#[must_use = "a fault does nothing until it is injected"]
pub struct RequestFault {
    effect: Effect,
    pub(crate) request: Option<String>,
    name: Option<String>,
    client_id: Option<String>,
    pub(crate) broker: Option<u32>,
    count: u64,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Effect {
    Error(i16),
    Delay(Duration),
    LostResponse,
    Disconnect,
}

impl RequestFault {
    fn new(effect: Effect) -> Self {
        Self {
            effect,
            request: None,
            name: None,
            client_id: None,
            broker: None,
            count: 1,
        }
    }

    /// The request has no effect, and gets this error code.
    ///
    /// The codes are those of the "Kafka protocol guide", such as 6 for `NOT_LEADER_OR_FOLLOWER`.
    pub fn error(code: i16) -> Self {
        Self::new(Effect::Error(code))
    }

    /// The request has its effect, and its response comes this much later.
    ///
    /// Later responses on the same connection wait behind it.
    pub fn delay(time: Duration) -> Self {
        Self::new(Effect::Delay(time.min(DELAY_MAX)))
    }

    /// The request has its effect, and the connection closes instead of a response.
    pub fn lost_response() -> Self {
        Self::new(Effect::LostResponse)
    }

    /// The request has no effect, and the connection closes.
    pub fn disconnect() -> Self {
        Self::new(Effect::Disconnect)
    }

    /// Hits only this kind of request, such as `Produce` or `OffsetCommit`.
    pub fn request(mut self, name: impl Into<String>) -> Self {
        self.request = Some(name.into());
        self
    }

    /// Hits only requests for the topic, group or transactional id with this name.
    ///
    /// If a request also names other topics, its parts for those have their effect.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// Hits only the requests of clients with this `client.id`.
    pub fn client_id(mut self, id: impl Into<String>) -> Self {
        self.client_id = Some(id.into());
        self
    }

    /// Hits only the requests to the broker with this number.
    pub fn broker(mut self, number: u32) -> Self {
        self.broker = Some(number);
        self
    }

    /// Hits this many requests. With `u64::MAX`, the fault lasts until it is cleared.
    pub fn count(mut self, count: u64) -> Self {
        self.count = count;
        self
    }

    /// The code with which the request is refused, if it must have no effect.
    fn refusal(&self) -> Option<i16> {
        match self.effect {
            Effect::Error(code) => Some(code),
            Effect::Disconnect => Some(NETWORK_EXCEPTION),
            Effect::Delay(_) | Effect::LostResponse => None,
        }
    }
}

/// The faults that wait for their requests, the oldest first. Several servers can share them.
#[derive(Default)]
pub(crate) struct Faults(Mutex<Vec<RequestFault>>);

impl Faults {
    pub(crate) fn add(&self, fault: RequestFault) -> Result<()> {
        if fault.count == 0 || fault.effect == Effect::Error(0) {
            bail!(
                InvalidInput,
                "a fault with the count or the error code 0 does nothing"
            );
        }
        self.0.lock().push(fault);
        Ok(())
    }

    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }

    /// Begins a request of a client to the broker with this number.
    pub(crate) fn expose(
        self: &Arc<Self>,
        request: &'static str,
        client_id: &StrBytes,
        broker: i32,
    ) -> Arc<Exposure> {
        let exposure = Exposure {
            faults: self.clone(),
            request,
            client_id: client_id.clone(),
            broker,
            hit: OnceLock::new(),
        };
        exposure.take_fault(None);
        Arc::new(exposure)
    }
}

/// One request, which at most one fault can hit.
pub(crate) struct Exposure {
    faults: Arc<Faults>,
    request: &'static str,
    client_id: StrBytes,
    broker: i32,
    hit: OnceLock<RequestFault>,
}

impl Exposure {
    /// Takes the first fault that fits this request and is for this name, unless one has hit.
    fn take_fault(&self, name: Option<&str>) {
        let fits = |fault: &RequestFault| {
            fault.name.as_deref() == name
                && (fault.request.as_deref()).is_none_or(|it| it == self.request)
                && (fault.client_id.as_deref()).is_none_or(|it| it == &*self.client_id)
                && (fault.broker).is_none_or(|it| i64::from(it) == i64::from(self.broker))
        };
        let mut faults = self.faults.0.lock();
        if let Some(index) = faults.iter().position(fits)
            && self.hit.set(faults[index].clone()).is_ok()
        {
            faults[index].count -= 1;
            faults.retain(|fault| fault.count > 0);
        }
    }

    /// Fails if a fault keeps the request from using the resource.
    pub(crate) fn check(&self, resource: Resource<'_>) -> Answer<()> {
        let name = match resource {
            Resource::Topic(name) | Resource::Group(name) | Resource::TransactionalId(name) => {
                self.take_fault(Some(name));
                Some(name)
            }
            Resource::Cluster => None,
        };
        let hit = self.hit.get();
        let hit = hit.filter(|fault| fault.name.is_none() || fault.name.as_deref() == name);
        match hit.and_then(RequestFault::refusal) {
            Some(code) => Err(Refusal::new(code, "a test has injected this error")),
            None => Ok(()),
        }
    }

    /// Puts the fault's code into a response that lacks it, because its request needs no right.
    pub(crate) fn show_error(&self, response: &mut dyn ErrorCodes) {
        let Some(error) = self.hit.get().and_then(RequestFault::refusal) else {
            return;
        };
        // A version that has codes for the parts may have no place for one at the top.
        for wanted in [Place::Part, Place::Top] {
            if !response.error_codes().contains(&error) {
                response.visit_codes(&mut |place, code| {
                    if place == wanted {
                        *code = error;
                    }
                });
            }
        }
    }

    /// Waits until the response may be sent. An error closes the connection instead.
    pub(crate) async fn hold_back(&self, set_deadline: &(dyn Fn(Instant) + Sync)) -> Result<()> {
        let deadline = match self.hit.get().map(|fault| fault.effect) {
            None | Some(Effect::Error(_)) => return Ok(()),
            Some(Effect::Delay(time)) => Instant::now() + time,
            Some(Effect::LostResponse | Effect::Disconnect) => {
                bail!(Closed, "a test has closed the connection")
            }
        };
        poll_fn(|_| {
            if Instant::now() >= deadline {
                return Poll::Ready(Ok(()));
            }
            set_deadline(deadline);
            Poll::Pending
        })
        .await
    }
}

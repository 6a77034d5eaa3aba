//! The intervals and timeouts of a cluster, which all follow from its longest round trip.

use crate::Result;
use std::ops::RangeInclusive;
use std::time::Duration;

/// The default of [`Cluster::round_trip_max`](super::Cluster::round_trip_max).
pub(crate) const DEFAULT_ROUND_TRIP: Duration = Duration::from_millis(100);
/// The value of [`Timing::proposal_timeout`]. No option changes it.
pub(crate) const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(30);
/// With a longer round trip, an election could outlast the 30 seconds for which a change waits.
const ROUND_TRIPS: RangeInclusive<Duration> = Duration::from_millis(10)..=Duration::from_secs(2);

/// How long brokers wait for each other.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timing {
    /// The longest time that a request and its response are expected to take.
    pub(crate) round_trip: Duration,
    /// The interval of a leader's heartbeats, and of all other periodic work. Followers start an
    /// election after 3.5 to 4.5 intervals without a heartbeat.
    pub(crate) heartbeat: Duration,
    /// After this time without progress, submitted commands fail.
    pub(crate) proposal_timeout: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            round_trip: DEFAULT_ROUND_TRIP,
            heartbeat: 2 * DEFAULT_ROUND_TRIP,
            proposal_timeout: PROPOSAL_TIMEOUT,
        }
    }
}

impl Timing {
    /// # Errors
    /// `InvalidInput` if no cluster can work with this round trip.
    pub(crate) fn new(round_trip: Duration) -> Result<Self> {
        if !ROUND_TRIPS.contains(&round_trip) {
            bail!(
                InvalidInput,
                "`round_trip_max` is {round_trip:?}, and has to be from {:?} to {:?}",
                ROUND_TRIPS.start(),
                ROUND_TRIPS.end()
            );
        }
        Ok(Self {
            round_trip,
            heartbeat: 2 * round_trip,
            proposal_timeout: PROPOSAL_TIMEOUT,
        })
    }

    /// A shorter round trip makes only elections faster. The other timeouts also have to cover a
    /// busy processor, and nothing is gained if they are short.
    fn unit(self) -> Duration {
        self.round_trip.max(DEFAULT_ROUND_TRIP)
    }

    /// The timeout of a request without records. Its receiver may have to ask other brokers.
    pub(crate) fn request_timeout(self) -> Duration {
        5 * self.unit()
    }

    /// How long a call waits for a leader if it can do with the last known offsets. That is enough
    /// for an election. The default is 2 seconds.
    pub(crate) fn refresh_timeout(self) -> Duration {
        20 * self.unit()
    }

    /// The time allowed for sending `bytes`. A link has to carry 100 kB in a round trip.
    pub(crate) fn transfer_time(self, bytes: usize) -> Duration {
        let round_trips = bytes as f64 / 100_000.0;
        self.unit().mul_f64(round_trips)
    }

    /// The timeout of a request that transfers `bytes`.
    pub(crate) fn timeout_for(self, bytes: usize) -> Duration {
        self.request_timeout() + self.transfer_time(bytes)
    }

    /// A broker counts as alive if it has responded within this time. The default is 2 seconds.
    pub(crate) fn liveness_timeout(self) -> Duration {
        Duration::from_secs(1) + 10 * self.unit()
    }

    /// The group members on a broker are disconnected if it does not respond for this long. The
    /// default is 10 seconds.
    pub(crate) fn broker_timeout(self) -> Duration {
        self.liveness_timeout() + Duration::from_secs(8)
    }
}

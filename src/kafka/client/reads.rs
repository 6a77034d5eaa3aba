//! Fetches batches and looks up offsets, for all partitions of a leader in one request.
//!
//! Each read first goes to its leader's lane, whose requests do not wait for new records. A fetch
//! that finds no records there is *parked*, and a second thread long-polls the parked partitions.
//! So a quiet partition does not slow down a busy one.

use crate::broker::partition::AtEnd;
use crate::kafka::client::errors::{check, is_transient, is_unknown_topic, unanswered};
use crate::kafka::client::lanes::{self, Job, Jobs, Lanes, Progress};
use crate::kafka::client::network::Target;
use crate::kafka::client::topics::{Address, NO_LEADER, Topics, by_topic};
use crate::kafka::protocol::purges;
use crate::kafka::protocol::wire::fetch_request::{FetchPartition, FetchTopic};
use crate::kafka::protocol::wire::fetch_response::PartitionData;
use crate::kafka::protocol::wire::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use crate::kafka::protocol::wire::{
    FetchRequest, FetchResponse, ListOffsetsRequest, from_uuid, to_i32, to_i64, to_uuid,
};
use crate::record::{
    AbortedTransaction, BATCH_HEADER_LEN, BatchRef, FRAME_LEN, Isolation, Outcome, empty_batch,
};
use crate::storage::log::{FetchLimits, Fetched, OffsetQuery, Offsets};
use crate::sys::receipt::{Promise, Receipt};
use crate::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// The most bytes of batches in a response, unless its first batch is larger.
const RESPONSE_BYTES_MAX: i32 = 16 << 20;
/// The `max_wait_ms` of a long poll. A partition that is parked during a long poll joins only the
/// next one, so its first new record can be delayed by this much.
const POLL_TIME: Duration = Duration::from_millis(200);
/// A parked fetch ends without batches after this time.
const PARKED_TIME_MAX: Duration = Duration::from_secs(10);

/// The special timestamps of ListOffsets.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const MAX_TIMESTAMP: i64 = -3;

/// The node id of a leader, and an isolation level as in a request.
type Watch = (i32, i8);

/// All reads that have no result yet.
pub(super) struct Reads {
    topics: Arc<Topics>,
    lanes: Lanes<i32, Read>,
    /// The threads that long-poll. A job only signals that a fetch was parked.
    watchers: Lanes<Watch, ()>,
    parked: Mutex<BTreeMap<Watch, Vec<Parked>>>,
    /// The round that new reads join. The lock order is `parked`, and then this.
    round: Mutex<Arc<Round>>,
}

/// Lets a caller wait until all earlier reads have ended or were parked.
///
/// Each read that is not parked holds the round in which it began, and each round holds the next
/// round. So a round is dropped only when no read of this or an earlier round is left.
#[derive(Default)]
struct Round(Mutex<Option<RoundEnd>>);

/// The promise that is completed when a round is dropped, and the next round.
type RoundEnd = (Arc<Promise<()>>, Arc<Round>);

impl Drop for Round {
    fn drop(&mut self) {
        if let Some((ended, _next)) = self.0.get_mut().take() {
            ended.set(Ok(()));
        }
    }
}

struct Read {
    address: Address,
    request: ReadRequest,
    progress: Progress,
    _round: Arc<Round>,
}

/// Dropping the receipt cancels a read, so the read holds only a weak reference to its reply.
enum ReadRequest {
    Fetch(Fetch),
    Offsets(OffsetQuery, Weak<Promise<Offsets>>),
}

struct Fetch {
    from: u64,
    limits: FetchLimits,
    at_end: AtEnd,
    reply: Weak<Promise<Fetched>>,
}

struct Parked {
    address: Address,
    fetch: Fetch,
    since: Instant,
}

impl Job for Read {
    fn address(&self) -> &Address {
        &self.address
    }

    fn progress(&mut self) -> &mut Progress {
        &mut self.progress
    }
}

impl Read {
    fn is_wanted(&self) -> bool {
        match &self.request {
            ReadRequest::Fetch(fetch) => fetch.reply.strong_count() > 0,
            ReadRequest::Offsets(_, reply) => reply.strong_count() > 0,
        }
    }

    fn fetch(&self) -> Option<&Fetch> {
        match &self.request {
            ReadRequest::Fetch(fetch) => Some(fetch),
            ReadRequest::Offsets(..) => None,
        }
    }

    fn fail(self, error: Error) {
        match &self.request {
            ReadRequest::Fetch(fetch) => complete(&fetch.reply, Err(error)),
            ReadRequest::Offsets(_, reply) => complete(reply, Err(error)),
        }
    }
}

fn complete<T: Clone + Send + Sync + 'static>(reply: &Weak<Promise<T>>, result: Result<T>) {
    if let Some(reply) = reply.upgrade() {
        reply.set(result);
    }
}

impl Reads {
    pub(super) fn new(topics: Arc<Topics>) -> Arc<Self> {
        Arc::new(Self {
            topics,
            lanes: Lanes::new("annals-fetch"),
            watchers: Lanes::new("annals-watch"),
            parked: Mutex::default(),
            round: Mutex::default(),
        })
    }

    pub(super) fn fetch(
        self: &Arc<Self>,
        address: &Address,
        from: u64,
        limits: FetchLimits,
        at_end: AtEnd,
    ) -> Receipt<Fetched> {
        let (reply, receipt) = Promise::with_receipt();
        let reply = Arc::downgrade(&reply);
        self.begin(self.new_read(
            address.clone(),
            ReadRequest::Fetch(Fetch {
                from,
                limits,
                at_end,
                reply,
            }),
        ));
        receipt
    }

    pub(super) fn offsets(
        self: &Arc<Self>,
        address: &Address,
        query: OffsetQuery,
    ) -> Receipt<Offsets> {
        let (reply, receipt) = Promise::with_receipt();
        self.begin(self.new_read(
            address.clone(),
            ReadRequest::Offsets(query, Arc::downgrade(&reply)),
        ));
        receipt
    }

    /// Blocks until each fetch that has begun has the records that were stored before this call.
    pub(super) fn catch_up(self: &Arc<Self>) {
        // A fetch in flight may have been sent before the records were stored. So wait until it is
        // parked, and then send it again.
        self.wait_for_round();
        let watches: Vec<_> = self.parked.lock().keys().copied().collect();
        for watch in watches {
            self.unpark(watch, |_| true)
                .into_iter()
                .for_each(|read| self.begin(read));
        }
        self.wait_for_round();
    }

    pub(super) fn close(&self) {
        self.lanes.close();
        self.watchers.close();
    }

    fn wait_for_round(&self) {
        let ((ended, receipt), next) = (Promise::with_receipt(), Arc::<Round>::default());
        let mut round = self.round.lock();
        *round.0.lock() = Some((ended, next.clone()));
        let last = std::mem::replace(&mut *round, next);
        drop((round, last));
        // This needs no timeout, because each read has its own.
        let _ = receipt.wait();
    }

    fn new_read(&self, address: Address, request: ReadRequest) -> Read {
        Read {
            address,
            request,
            progress: Progress::new(),
            _round: self.round.lock().clone(),
        }
    }

    fn begin(self: &Arc<Self>, read: Read) {
        let leader = self.topics.leader(&read.address);
        self.dispatch(read, leader);
    }

    fn dispatch(self: &Arc<Self>, read: Read, leader: Result<i32>) {
        let node = match leader {
            _ if !read.is_wanted() => return,
            Ok(node) => self.lanes.choose(node),
            Err(error) => return read.fail(error),
        };
        let this = self.clone();
        let pushed = self.lanes.push(node, read, move |jobs| match node {
            NO_LEADER => lanes::retry(&this.topics, &jobs, |job, leader| {
                this.dispatch(job, leader)
            }),
            _ => this.serve(node, &jobs),
        });
        if let Err((read, error)) = pushed {
            read.fail(error);
        }
    }

    fn retry_or_fail(self: &Arc<Self>, mut read: Read, error: Error) {
        if is_transient(&error) || is_unknown_topic(&error) {
            read.progress.last_error = Some(error);
            self.dispatch(read, Ok(NO_LEADER));
        } else {
            let error = error.at(&read.address.partition);
            read.fail(error);
        }
    }
}

/// The lane of a leader.
impl Reads {
    fn serve(self: &Arc<Self>, node: i32, jobs: &Jobs<i32, Read>) {
        let mut queue = Vec::new();
        loop {
            if queue.is_empty() {
                let Some(first) = jobs.wait() else { return };
                queue.push(first);
            }
            queue.extend(jobs.queued());
            queue.retain(Read::is_wanted);
            // One request is of one kind and isolation, and names each partition once.
            let kind = |read: &Read| read.fetch().map(|it| it.limits.isolation);
            let Some(first_kind) = queue.first().map(kind) else {
                continue;
            };
            let mut seen = BTreeSet::new();
            let fits =
                |read: &mut Read| kind(read) == first_kind && seen.insert(read.address.clone());
            let mut reads: Vec<_> = queue.extract_if(.., fits).collect();
            let served = match first_kind {
                Some(isolation) => self.serve_fetches(node, isolation, &mut reads, &mut queue),
                None => self.serve_lookups(node, &mut reads),
            };
            if let Err(error) = served {
                if is_transient(&error) {
                    // Retry the queued reads too, or each of their requests could cost a timeout.
                    reads.append(&mut queue);
                }
                reads
                    .into_iter()
                    .for_each(|read| self.retry_or_fail(read, error.clone()));
            }
        }
    }

    /// Sends the lookups, and removes them from `reads`. If the whole request fails, they stay.
    fn serve_lookups(self: &Arc<Self>, node: i32, reads: &mut Vec<Read>) -> Result<()> {
        let queries = reads.iter().filter_map(|read| match read.request {
            ReadRequest::Offsets(query, _) => Some((&read.address, query)),
            ReadRequest::Fetch(_) => None,
        });
        let results = self.look_up(node, &queries.collect::<Vec<_>>())?;
        for (read, result) in reads.drain(..).zip(results) {
            match (result, &read.request) {
                (Ok(offsets), ReadRequest::Offsets(_, reply)) => complete(reply, Ok(offsets)),
                (Ok(_), ReadRequest::Fetch(_)) => unreachable!("the request has only lookups"),
                (Err(error), _) => self.retry_or_fail(read, error),
            }
        }
        Ok(())
    }

    /// Like [`Reads::serve_lookups`]. Fetches for which the response had no room go to `queue`.
    fn serve_fetches(
        self: &Arc<Self>,
        node: i32,
        isolation: Isolation,
        reads: &mut Vec<Read>,
        queue: &mut Vec<Read>,
    ) -> Result<()> {
        let wanted = reads.iter().filter_map(|read| {
            let fetch = read.fetch()?;
            Some((&read.address, fetch.from, fetch.limits.bytes_max))
        });
        let wanted: Vec<_> = wanted.collect();
        let mut results =
            self.request_batches(node, to_level(isolation), &wanted, Duration::ZERO)?;
        // A `Route` reports an offset that is out of range as a fetch without batches, with the
        // bounds of the log. The error response lacks the bounds, so look them up.
        let is_outside = |result: &Result<_>| {
            result
                .as_ref()
                .is_err_and(|it: &Error| it.kind() == ErrorKind::OutOfRange)
        };
        let outside: Vec<_> = (0..results.len())
            .filter(|it| is_outside(&results[*it]))
            .collect();
        let queries: Vec<_> = outside
            .iter()
            .map(|it| (wanted[*it].0, OffsetQuery::Ends))
            .collect();
        for (index, ends) in outside.into_iter().zip(self.look_up(node, &queries)?) {
            results[index] = ends.map(
                |Offsets {
                     log_start,
                     log_end,
                     stable_end,
                     ..
                 }| Fetched {
                    log_start,
                    log_end,
                    stable_end,
                    ..Fetched::default()
                },
            );
        }
        self.verify_early_ends(node, &wanted, &mut results);
        let has_batches = results.iter().flatten().any(|it| !it.batches.is_empty());
        for (read, result) in reads.drain(..).zip(results) {
            let fetch = read.fetch().expect("the request has only fetches");
            let fetched = match result {
                Ok(fetched) => fetched,
                Err(error) => {
                    self.retry_or_fail(read, error);
                    continue;
                }
            };
            let is_within = (fetched.log_start..=fetched.log_end).contains(&fetch.from);
            let is_at_end = fetch.from >= fetched.readable_end(isolation);
            if !fetched.batches.is_empty()
                || !is_within
                || is_at_end && fetch.at_end == AtEnd::Return
            {
                complete(&fetch.reply, Ok(fetched));
            } else if is_at_end {
                self.park((node, to_level(isolation)), read);
            } else if has_batches {
                queue.push(read);
            } else {
                self.retry_or_fail(
                    read,
                    error!(Unavailable, "the leader has records, and sends none"),
                );
            }
        }
        Ok(())
    }

    /// Turns each result whose log ends before the fetch offset into an error, unless a majority of
    /// the brokers confirms `node` as the leader.
    ///
    /// Such a result makes a consumer reset its position. But the offset may be from a newer leader,
    /// of which neither `node` nor this client has heard.
    fn verify_early_ends(
        &self,
        node: i32,
        wanted: &[(&Address, u64, usize)],
        results: &mut [Result<Fetched>],
    ) {
        let mut doubtful = Vec::new();
        for (&(address, from, _), result) in wanted.iter().zip(results) {
            if result.as_ref().is_ok_and(|it| it.log_end < from) {
                doubtful.push((address, self.topics.leader_epoch(address), result));
            }
        }
        if doubtful.is_empty() {
            return;
        }
        let names = doubtful.iter().map(|it| it.0.partition.topic.clone());
        let asked = self
            .topics
            .ask_majority(&Vec::from_iter(names.collect::<BTreeSet<_>>()));
        for (address, epoch, result) in doubtful {
            if let Err(error) = &asked {
                *result = Err(error.clone());
            } else if self.topics.leader(address).ok() != Some(node)
                || self.topics.leader_epoch(address) != epoch
            {
                *result = Err(error!(Unavailable, "the leader has changed"));
            }
        }
    }

    /// One result for each of `wanted`, which has a partition, an offset and a limit in bytes.
    fn request_batches(
        &self,
        node: i32,
        isolation_level: i8,
        wanted: &[(&Address, u64, usize)],
        wait: Duration,
    ) -> Result<Vec<Result<Fetched>>> {
        let partitions = wanted.iter().map(|&(address, from, bytes_max)| {
            let partition = message!(FetchPartition {
                partition: address.index(),
                current_leader_epoch: self.topics.leader_epoch(address),
                fetch_offset: to_i64(from),
                partition_max_bytes: to_i32(bytes_max.max(1) as u64),
            });
            (address, partition)
        });
        let request = message!(FetchRequest {
            max_wait_ms: to_i32(wait.subsec_millis()),
            min_bytes: 1,
            max_bytes: RESPONSE_BYTES_MAX,
            unknown_tagged_fields: purges::request(),
            isolation_level,
            topics: by_topic(partitions, |address, partitions| {
                message!(FetchTopic {
                    topic_id: to_uuid(address.topic_id),
                    partitions
                })
            }),
        });
        let read =
            |response: FetchResponse| check(response.error_code).map(|()| response.responses);
        let mut found = BTreeMap::new();
        for topic in self
            .topics
            .network
            .call(Target::Node(node), &request, read)?
        {
            let id = from_uuid(topic.topic_id);
            found.extend(
                topic
                    .partitions
                    .into_iter()
                    .map(|it| ((id, it.partition_index), it)),
            );
        }
        let convert = |&(address, from, _): &(&Address, u64, usize)| {
            to_fetched(
                found
                    .get(&(address.topic_id, address.index()))
                    .ok_or_else(unanswered)?,
                from,
            )
        };
        Ok(wanted.iter().map(convert).collect())
    }

    /// One result for each of `queries`. The log start, the last stable offset, the log end and a
    /// search by time each need a ListOffsets request of their own.
    fn look_up(
        &self,
        node: i32,
        queries: &[(&Address, OffsetQuery)],
    ) -> Result<Vec<Result<Offsets>>> {
        use Isolation::{ReadCommitted, ReadUncommitted};
        let all = |timestamp| {
            queries
                .iter()
                .map(move |(address, _)| (*address, timestamp))
        };
        let times = queries.iter().filter_map(|&(address, query)| match query {
            // Negative timestamps have other meanings.
            OffsetQuery::Time(millis) => Some((address, millis.max(0))),
            OffsetQuery::MaxTimestamp => Some((address, MAX_TIMESTAMP)),
            OffsetQuery::Ends | OffsetQuery::Last | OffsetQuery::TransactionStart(_) => None,
        });
        // The offsets can grow between the requests. This order ensures start <= stable end <= end.
        let starts = self.list_offsets(node, ReadUncommitted, all(EARLIEST))?;
        let stable_ends = self.list_offsets(node, ReadCommitted, all(LATEST))?;
        let ends = self.list_offsets(node, ReadUncommitted, all(LATEST))?;
        // Search last. If no record is found, a consumer begins at the end that was read above, so
        // the search has to cover all records before that end.
        let records = self.list_offsets(node, ReadUncommitted, times)?;
        let combine = |&(address, query): &(&Address, OffsetQuery)| {
            let key = (address.partition.topic.clone(), address.index());
            let find = |list: &Listed| list.get(&key).cloned().unwrap_or_else(|| Err(unanswered()));
            let offset = |list| Ok::<_, Error>(find(list)?.ok_or_else(unanswered)?.0);
            let (log_start, stable_end) = (offset(&starts)?, offset(&stable_ends)?);
            let found: Option<(u64, i64)> = match query {
                // Only a coordinator asks where a transaction starts.
                OffsetQuery::Ends | OffsetQuery::TransactionStart(_) => None,
                OffsetQuery::Time(_) | OffsetQuery::MaxTimestamp => find(&records)?,
                OffsetQuery::Last => (stable_end > log_start).then(|| (stable_end - 1, -1)),
            };
            Ok(Offsets {
                log_start,
                log_end: offset(&ends)?.max(found.map_or(0, |it| it.0 + 1)),
                stable_end,
                found,
                ..Offsets::default()
            })
        };
        Ok(queries.iter().map(combine).collect())
    }

    fn list_offsets<'a>(
        &self,
        node: i32,
        isolation: Isolation,
        wanted: impl Iterator<Item = (&'a Address, i64)>,
    ) -> Result<Listed> {
        let partitions = wanted.map(|(address, timestamp)| {
            (
                address,
                message!(ListOffsetsPartition {
                    partition_index: address.index(),
                    current_leader_epoch: self.topics.leader_epoch(address),
                    timestamp
                }),
            )
        });
        let request = message!(ListOffsetsRequest {
            replica_id: -1,
            isolation_level: to_level(isolation),
            topics: by_topic(partitions, |address, partitions| {
                message!(ListOffsetsTopic {
                    name: (*address.partition.topic).into(),
                    partitions
                })
            }),
        });
        let mut listed = Listed::new();
        if request.topics.is_empty() {
            return Ok(listed);
        }
        for topic in self
            .topics
            .network
            .call(Target::Node(node), &request, |it| Ok(it.topics))?
        {
            let name = Arc::<str>::from(&*topic.name);
            for partition in topic.partitions {
                let found = u64::try_from(partition.offset)
                    .ok()
                    .map(|it| (it, partition.timestamp));
                let key = (name.clone(), partition.partition_index);
                listed.insert(key, check(partition.error_code).map(|()| found));
            }
        }
        Ok(listed)
    }
}

/// A response to ListOffsets: for each topic and partition, an offset and its timestamp.
type Listed = BTreeMap<(Arc<str>, i32), Result<Option<(u64, i64)>>>;

/// Parked fetches.
impl Reads {
    fn park(self: &Arc<Self>, watch: Watch, read: Read) {
        let ReadRequest::Fetch(fetch) = read.request else {
            unreachable!("only a fetch waits");
        };
        let parked = Parked {
            address: read.address,
            fetch,
            since: Instant::now(),
        };
        self.parked.lock().entry(watch).or_default().push(parked);
        let this = self.clone();
        let pushed = self
            .watchers
            .push(watch, (), move |jobs| this.watch(watch, &jobs));
        if let Err(((), error)) = pushed {
            self.unpark(watch, |_| true)
                .into_iter()
                .for_each(|read| read.fail(error.clone()));
        }
    }

    /// Removes and returns the parked fetches for which `is_due` is `true`. `is_due` may change
    /// them.
    fn unpark(&self, watch: Watch, is_due: impl FnMut(&mut Parked) -> bool) -> Vec<Read> {
        let mut parked = self.parked.lock();
        let due = parked.entry(watch).or_default().extract_if(.., is_due);
        let reads = due.map(|it| self.new_read(it.address, ReadRequest::Fetch(it.fetch)));
        let reads = reads.collect();
        parked.retain(|_, fetches| !fetches.is_empty());
        reads
    }

    /// The thread that polls one leader for as long as fetches are parked there.
    fn watch(self: &Arc<Self>, watch: Watch, jobs: &Jobs<Watch, ()>) {
        // For each partition: the fetch offset, the byte limit, and when it last had a parked
        // fetch. A partition stays in the long poll for a while after its fetch has completed, so
        // that a request is already in flight when its next fetch is parked.
        let mut polled = BTreeMap::<Address, (u64, usize, Instant)>::new();
        while jobs.wait().is_some() {
            loop {
                jobs.queued().for_each(drop);
                self.end_stale(watch);
                polled.retain(|_, (.., time)| time.elapsed() < PARKED_TIME_MAX);
                let parked = self.parked.lock();
                let fetches = parked.get(&watch).map_or(&[][..], |it| it);
                if fetches.is_empty() {
                    break;
                }
                // If a partition has several fetches, the oldest wins. It has the lowest offset.
                for Parked { address, fetch, .. } in fetches.iter().rev() {
                    polled.insert(
                        address.clone(),
                        (fetch.from, fetch.limits.bytes_max, Instant::now()),
                    );
                }
                drop(parked);
                self.poll_leader(watch, &mut polled);
            }
        }
    }

    /// Ends the parked fetches that are too old or were cancelled, and moves those whose leader has
    /// changed.
    fn end_stale(self: &Arc<Self>, watch: Watch) {
        let stale = self.unpark(
            watch,
            |Parked {
                 address,
                 fetch,
                 since,
             }| {
                if since.elapsed() > PARKED_TIME_MAX {
                    fetch.at_end = AtEnd::Return;
                }
                fetch.at_end == AtEnd::Return
                    || fetch.reply.strong_count() == 0
                    || self.topics.leader(address).ok() != Some(watch.0)
            },
        );
        stale.into_iter().for_each(|read| self.begin(read));
    }

    /// Waits for records in the `polled` partitions, and gives them to their fetches.
    fn poll_leader(
        self: &Arc<Self>,
        watch: Watch,
        polled: &mut BTreeMap<Address, (u64, usize, Instant)>,
    ) {
        let (node, level) = watch;
        let isolation =
            [Isolation::ReadUncommitted, Isolation::ReadCommitted][usize::from(level != 0)];
        let wanted: Vec<_> = polled
            .iter()
            .map(|(address, it)| (address, it.0, it.1))
            .collect();
        let started = Instant::now();
        let results = self.request_batches(node, level, &wanted, POLL_TIME);
        let results = results.unwrap_or_else(|error| vec![Err(error); wanted.len()]);
        let mut news = BTreeMap::new();
        for ((address, from, _), result) in wanted.into_iter().zip(results) {
            if !result
                .as_ref()
                .is_ok_and(|it| from >= it.readable_end(isolation))
            {
                news.insert(address.clone(), (from, result));
            }
        }
        if news.is_empty() && started.elapsed() < POLL_TIME / 2 {
            // The leader has responded early without records. Back off, to avoid a busy loop.
            self.topics.network.pause(started);
        }
        let mut served = BTreeSet::new();
        let reads = self.unpark(watch, |it| match news.get(&it.address) {
            Some((_, Ok(fetched))) => it.fetch.from < fetched.readable_end(isolation),
            other => other.is_some(),
        });
        for read in reads {
            let fetch = read.fetch().expect("only a fetch is parked");
            match &news[&read.address] {
                (from, Ok(fetched)) if *from == fetch.from && !fetched.batches.is_empty() => {
                    complete(&fetch.reply, Ok(fetched.clone()));
                    served.insert(read.address);
                }
                (_, Ok(_)) => self.begin(read),
                // Retry as a normal fetch, which handles the error if it occurs again.
                (_, Err(_)) => self.dispatch(read, Ok(NO_LEADER)),
            }
        }
        for (address, (_, result)) in news {
            match (result, polled.get_mut(&address)) {
                (Ok(fetched), Some((from, ..))) if served.contains(&address) => {
                    *from = fetched.readable_end(isolation);
                }
                _ => drop(polled.remove(&address)),
            }
        }
    }
}

fn to_level(isolation: Isolation) -> i8 {
    (isolation == Isolation::ReadCommitted).into()
}

/// Converts a partition of a response to a fetch from the offset `from`.
fn to_fetched(data: &PartitionData, from: u64) -> Result<Fetched> {
    check(data.error_code)?;
    let offset = |number: i64| u64::try_from(number).map_err(|_| unanswered());
    let log_end = offset(data.high_watermark)?;
    if log_end < from {
        // Only the high watermark is behind. A leader without these records would have responded
        // with OFFSET_OUT_OF_RANGE.
        bail!(
            Unavailable,
            "the new leader does not know yet that all its records are committed"
        );
    }
    let aborted = data
        .aborted_transactions
        .iter()
        .flatten()
        .map(|it| AbortedTransaction {
            producer_id: it.producer_id,
            offsets: it.first_offset.try_into().unwrap_or(0)..u64::MAX,
        });
    let mut aborted: Vec<_> = aborted.collect();
    let batches = to_consecutive(
        data.records.as_deref().unwrap_or_default(),
        from,
        &mut aborted,
    )?;
    Ok(Fetched {
        batches: Arc::new(batches),
        log_start: offset(data.log_start_offset)?,
        log_end,
        stable_end: offset(data.last_stable_offset)?,
        aborted,
        purges: purges::decode(&data.unknown_tagged_fields),
    })
}

/// The whole batches in `bytes` that have offsets from `from` on. Sets the end of each `aborted`
/// transaction to its abort marker, because the response has only its first offset.
///
/// Kafka may send only a part of the last batch, and leaves gaps where it has compacted a log. This
/// fills each gap with an empty batch, as in a log of annals.
fn to_consecutive(
    mut bytes: &[u8],
    from: u64,
    aborted: &mut [AbortedTransaction],
) -> Result<Vec<u8>> {
    let (mut batches, mut next_offset) = (Vec::with_capacity(bytes.len()), from);
    while let Some(header) = bytes.get(..BATCH_HEADER_LEN)
        && let Some((whole, rest)) = bytes.split_at_checked(BatchRef::len(header))
    {
        let Some(batch) = BatchRef::unverified(whole) else {
            if batches.is_empty() {
                bail!(
                    Corrupt,
                    "the batch for offset {from} is malformed, or older than Kafka 0.11"
                );
            }
            break;
        };
        bytes = rest;
        if batch.next_offset() <= next_offset {
            continue;
        }
        if batch.base_offset() > next_offset {
            let filler = empty_batch(next_offset..batch.base_offset());
            batches.extend_from_slice(&filler[FRAME_LEN..]);
            if BatchRef::framed(&filler).next_offset() < batch.base_offset() {
                // The gap is too large for one batch. The next fetch continues inside the gap.
                break;
            }
        }
        batches.extend_from_slice(whole);
        next_offset = batch.next_offset();
        if let Some(marker) = batch.marker().filter(|it| it.outcome == Outcome::Aborted) {
            let ended = aborted
                .iter_mut()
                .filter(|it| it.producer_id == marker.producer_id);
            for transaction in ended.filter(|it| it.offsets.contains(&batch.base_offset())) {
                transaction.offsets.end = batch.base_offset();
            }
        }
    }
    Ok(batches)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{Batch, Marker, Record, SealedBatch, Timestamp, TimestampSource};

    fn at(offset: u64, mut batch: SealedBatch) -> Vec<u8> {
        batch.framed(offset)[FRAME_LEN..].to_vec()
    }

    fn two_records(offset: u64) -> Vec<u8> {
        let mut batch = Batch::new();
        (0..2).for_each(|_| batch.push(&Record::new("x")));
        batch
            .finish(Timestamp::from_millis(1), TimestampSource::Producer)
            .unwrap();
        at(offset, SealedBatch::from_batch(&mut batch))
    }

    /// The offsets and the count of records of each batch.
    fn list(mut bytes: &[u8]) -> Vec<(u64, u64, usize)> {
        let mut all = Vec::new();
        while !bytes.is_empty() {
            let batch = BatchRef::verify(&bytes[..BatchRef::len(bytes)]).unwrap();
            all.push((batch.base_offset(), batch.next_offset(), batch.count()));
            bytes = &bytes[batch.bytes.len()..];
        }
        all
    }

    #[test]
    fn gaps_are_filled_and_a_batch_that_is_cut_off_is_dropped() {
        let bytes = [0, 4, 9].map(two_records).concat();
        let convert = |bytes, from| list(&to_consecutive(bytes, from, &mut []).unwrap());
        assert_eq!(
            convert(&bytes, 2),
            [(2, 4, 0), (4, 6, 2), (6, 9, 0), (9, 11, 2)]
        );
        for missing in 1..=bytes.len() / 3 {
            assert_eq!(convert(&bytes[..bytes.len() - missing], 5), [(4, 6, 2)]);
        }
        let far = two_records(1 << 60);
        assert_eq!(convert(&far, 0), [(0, 1 << 31, 0)]);
    }

    #[test]
    fn an_aborted_transaction_ends_at_its_own_marker() {
        let marker = |offset, producer_id, outcome| {
            let marker = Marker {
                producer_id,
                producer_epoch: 0,
                transaction: 0,
                outcome,
            };
            at(
                offset,
                SealedBatch::marker(marker, Timestamp::from_millis(1)),
            )
        };
        let bytes = [
            marker(3, 8, Outcome::Aborted),
            marker(4, 7, Outcome::Aborted),
            marker(7, 7, Outcome::Committed),
            marker(12, 7, Outcome::Aborted),
        ];
        let mut aborted = [0, 10, 20].map(|first| AbortedTransaction {
            producer_id: 7,
            offsets: first..u64::MAX,
        });
        to_consecutive(&bytes.concat(), 0, &mut aborted).unwrap();
        assert_eq!(aborted.map(|it| it.offsets), [0..4, 10..12, 20..u64::MAX]);
    }

    #[test]
    fn no_damaged_response_causes_a_panic() {
        let good = [0, 2].map(two_records).concat();
        for bit in 0..good.len() * 8 {
            let mut bytes = good.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            let converted = to_consecutive(&bytes, 0, &mut []);
            assert!(converted.is_err() || converted.is_ok_and(|it| it.len() <= 2 * good.len()));
        }
    }
}

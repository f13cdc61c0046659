//! Fetches the records of several topics with one client, on one thread.
//!
//! The state of each consumed topic is a [`Feed`], to which the group member adds the assigned partitions. The fetcher
//! makes its client follow those, and pushes the polled records into the feed, where the driver takes them.
//!
//! This client joins no group, because librdkafka stops all partitions of a member while any of them moves.

use std::collections::HashMap;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rdkafka::consumer::Consumer as _;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::{Message as _, Offset};
use tokio_util::sync::CancellationToken;

use super::clients::{Clients, Inspector, StandaloneConsumer, list};
use super::connection::retry_request;
use super::errors::Request;
use super::feed::{Feed, Flow, Ownership, Polled};
use super::message::read;
use super::names::{Role, Topic};
use super::packed::{Block, Packed};
use super::signals::{BadBatch, Rewrite};
use super::threads::{TICK, Thread, panicked, pause};
use super::{LOG, corruption};
use crate::clock::{Clock, SystemClock, after};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};

/// The size of the records that are passed to the driver at once.
const BATCH: usize = 256 << 10;

/// The time between two checks of the connection and the positions, and the pause before a failed client is replaced.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// The longest time for which a topic that has enough records holds up the other partitions.
const BACKPRESSURE_WAIT: Duration = Duration::from_millis(100);

/// The fetchers of a `Broker`.
#[derive(Default)]
pub(super) struct Fetchers(Mutex<Vec<Weak<Fetcher>>>);

/// A running fetcher. Dropping this ends it.
pub(super) struct Fetcher {
    shared: Arc<Shared>,
    thread: Thread,
}

/// The state that the thread shares with the sources.
struct Shared {
    /// The first topic. librdkafka asks for a group, so the client has that of this topic.
    main: Topic,
    /// No two open feeds have the same topic, because a client has one position in each partition.
    feeds: Mutex<Vec<Arc<Feed>>>,
    /// The reason why no records arrive.
    failure: Mutex<Option<Error>>,
}

impl Fetchers {
    /// Returns the fetcher that serves `feed` until that is closed. `main` is the first topic of its queue.
    pub(super) fn attach(
        &self,
        clients: &Arc<Clients>,
        main: &Topic,
        feed: &Arc<Feed>,
    ) -> Result<Arc<Fetcher>> {
        let mut all = self.0.lock();
        all.retain(|fetcher| fetcher.strong_count() > 0);
        for fetcher in all.iter().filter_map(Weak::upgrade) {
            let mut feeds = fetcher.shared.feeds.lock();
            let is_rival = |other: &Arc<Feed>| other.topic.name == feed.topic.name && !other.is_closed();
            if fetcher.shared.main.group == main.group
                && !fetcher.thread.has_ended()
                && !feeds.iter().any(is_rival)
            {
                feeds.push(Arc::clone(feed));
                return Ok(Arc::clone(&fetcher));
            }
        }
        let feeds = Mutex::new(vec![Arc::clone(feed)]);
        let shared = Arc::new(Shared { main: main.clone(), feeds, failure: Mutex::default() });
        let parts = (Arc::clone(clients), Arc::clone(&shared));
        let thread = clients.cluster.threads.spawn(move |stop| run(&parts.0, &parts.1, stop))?;
        let fetcher = Arc::new(Fetcher { shared, thread });
        all.push(Arc::downgrade(&fetcher));
        Ok(fetcher)
    }
}

impl Fetcher {
    /// Returns the reason why no records arrive.
    pub(super) fn health(&self) -> Result<()> {
        match (self.thread.has_ended(), self.shared.failure.lock().clone()) {
            (true, failure) => Err(failure.unwrap_or_else(panicked).with_transient(false)),
            (false, failure) => failure.map_or(Ok(()), |error| Err(error.with_transient(true))),
        }
    }

    /// Notifies the fetcher that a feed runs low.
    pub(super) fn wake(&self) {
        self.thread.wake();
    }
}

impl Shared {
    fn report(&self, failure: Option<Error>) {
        let is_failure = failure.is_some();
        *self.failure.lock() = failure;
        if is_failure {
            self.feeds.lock().iter().for_each(|feed| feed.wake_driver());
        }
    }
}

/// Runs one client after the other, until `stop`. The feeds know their positions, so a new client loses nothing.
fn run(clients: &Arc<Clients>, shared: &Shared, stop: &CancellationToken) {
    let (cluster, inspector) = (&clients.cluster, Inspector::new(clients, "receive", stop));
    while !stop.is_cancelled() {
        let fetched = cluster.client(cluster.options.fetcher(&shared.main), ()).and_then(
            |consumer: Arc<StandaloneConsumer>| {
                let session = Session {
                    consumer: &consumer,
                    inspector,
                    shared,
                    topics: HashMap::new(),
                    check_at: SystemClock.now(),
                    is_drained: true,
                };
                let diverted = consumer.context().logs.divert(consumer.client(), || session.run(stop));
                diverted.map_err(|error| Request::read("receive", &shared.main).failed(error))?
            },
        );
        for feed in shared.feeds.lock().iter() {
            feed.assignment().partitions.values_mut().for_each(|partition| partition.flow = Flow::Stopped);
        }
        if let Err(error) = fetched {
            shared.report(Some(error));
            pause(RESTART_PAUSE, stop);
        }
    }
}

/// The state that one client has for a feed.
struct FetchedTopic {
    feed: Arc<Feed>,
    /// The partitions that the client fetches.
    assigned: Vec<Arc<Ownership>>,
    /// The records of the current poll, until they are pushed into the feed.
    polled: Vec<Polled>,
    block: Block,
    /// The feed's count when this client started on it. If that changes, the client is replaced.
    recoveries: u32,
}

/// The life of one client.
struct Session<'a> {
    consumer: &'a StandaloneConsumer,
    inspector: Inspector<'a>,
    shared: &'a Shared,
    topics: HashMap<String, FetchedTopic>,
    check_at: Instant,
    /// True if the last poll has left the client without records.
    is_drained: bool,
}

impl Session<'_> {
    /// Returns `Ok` at the stop, or if a new client is needed.
    fn run(mut self, stop: &CancellationToken) -> Result<()> {
        while !stop.is_cancelled() {
            let has_enough = self.wait_for_room();
            self.follow_feeds()?;
            // The client remembers the fault of a topic, and the offsets of one that was deleted.
            if self.topics.values().any(|served| served.recoveries != served.feed.recoveries()) {
                return Ok(());
            }
            // With enough records, this takes only one, so that the client's callbacks still run.
            let polled = if has_enough { self.poll(1, TICK / 10) } else { self.poll(BATCH, TICK) };
            self.distribute()?;
            // The position of this client may now be past records that it has not delivered.
            if let Some(batch) = self.consumer.context().signals.take_bad_batch() {
                return self.stop_at(&batch);
            }
            polled.or_else(|error| self.note(error))?;
            if self.check_at <= SystemClock.now() {
                self.skip_transaction_markers()?;
                self.check_connection()?;
                self.check_at = after(SystemClock.now(), CHECK_INTERVAL);
            }
        }
        Ok(())
    }

    /// Waits for a moment if a topic has enough records. Returns true if it still has, and no other partition suffers.
    fn wait_for_room(&self) -> bool {
        let mut feeds = self.topics.values().map(|served| &served.feed);
        let Some(full) = feeds.find(|feed| feed.assignment().is_worth_waiting_for()) else { return false };
        let end = after(SystemClock.now(), BACKPRESSURE_WAIT);
        while !full.assignment().runs_low() {
            let Some(left) = end.checked_duration_since(SystemClock.now()) else {
                // With a single partition, waiting holds up nothing else, and saves a costly pause. Otherwise the topic
                // is marked as slow, so that its partitions are paused at their limits instead.
                let is_alone = self.topics.values().map(|served| served.assigned.len()).sum::<usize>() == 1;
                full.assignment().is_slow = !is_alone;
                return is_alone;
            };
            std::thread::park_timeout(left);
        }
        false
    }

    /// Starts, pauses, resumes and stops partitions, as their feeds need it.
    fn follow_feeds(&mut self) -> Result<()> {
        let consumer = self.consumer;
        let mut feeds = self.shared.feeds.lock();
        feeds.retain(|feed| !feed.is_closed());
        // A closed feed is removed from `topics` below, so that the next round can add a new one for its topic.
        let new = feeds.iter().filter(|feed| !self.topics.contains_key(&feed.topic.name));
        let new: Vec<_> = new.cloned().collect();
        drop(feeds);
        for feed in new {
            let (assigned, polled, block, recoveries) =
                (Vec::new(), Vec::new(), Block::default(), feed.recoveries());
            self.topics
                .insert(feed.topic.name.clone(), FetchedTopic { feed, assigned, polled, block, recoveries });
        }
        for served in self.topics.values_mut() {
            let followed =
                served.stop_revoked(consumer).and_then(|()| served.follow(consumer, self.is_drained));
            followed.map_err(|error| Request::read("receive", &served.feed.topic).failed(error))?;
        }
        self.topics.retain(|_, served| !(served.feed.is_closed() && served.assigned.is_empty()));
        Ok(())
    }

    /// Waits for the first record, and then takes those that are there, up to `limit` bytes.
    fn poll(&mut self, limit: usize, mut wait: Duration) -> KafkaResult<()> {
        let (consumer, mut bytes) = (self.consumer, 0);
        let mut next = consumer.poll(wait).transpose()?;
        wait = Duration::ZERO;
        self.is_drained = false;
        // Records of one topic come in runs, so each run needs one search.
        while let Some(first) = next.take() {
            let Some(FetchedTopic { feed, polled, block, .. }) = self.topics.get_mut(first.topic()) else {
                return Ok(());
            };
            // The other topics have records that are skipped or wait for long, so a few would keep many blocks.
            let mut block = (feed.topic.role == Role::Main).then_some(block);
            next = Some(first);
            while let Some(record) = next.take_if(|record| record.topic() == feed.topic.name) {
                let packed @ Packed { partition, offset, .. } = Packed::new(&record, block.as_deref_mut());
                let record = Polled { partition, offset, incoming: read(packed, &feed.topic) };
                bytes += record.weight();
                polled.push(record);
                if bytes >= limit {
                    return Ok(());
                }
                next = consumer.poll(wait).transpose()?;
            }
        }
        // A poll also returns nothing after another event, and then a pause only costs more.
        self.is_drained = true;
        Ok(())
    }

    /// Passes the polled records to their feeds.
    fn distribute(&mut self) -> Result<()> {
        let context = self.consumer.context();
        context.logs.serve(&**context);
        for detail in context.signals.take_resets() {
            tracing::warn!(
                target: LOG, detail,
                "Kafka has probably deleted records before the group read them, so the group's offset was \
                 reset; to avoid losing records, raise the topic's `retention.ms`"
            );
        }
        for (topic, rewrite) in context.signals.take_rewrites() {
            let Some(FetchedTopic { feed, .. }) = self.topics.get(&topic) else { continue };
            match rewrite {
                Rewrite::Truncated { partition, end } => feed.truncate(partition, end),
                // The client can have known the topic for longer than the feed.
                Rewrite::Recreated => {
                    retry_request(self.inspector.stop, |_| self.inspector.identify(&[feed]))?
                }
            }
        }
        for FetchedTopic { feed, polled, .. } in
            self.topics.values_mut().filter(|served| !served.polled.is_empty())
        {
            feed.push(polled.drain(..));
        }
        Ok(())
    }

    /// Lets the commit reach the end of a partition whose last offsets belong to transactions.
    fn skip_transaction_markers(&self) -> Result<()> {
        let positions = self.consumer.position();
        let positions =
            positions.map_err(|error| Request::read("receive", &self.shared.main).failed(error))?;
        for position in positions.elements() {
            if let (Some(served), Offset::Offset(offset)) =
                (self.topics.get(position.topic()), position.offset())
                && let Some(partition) = served.feed.assignment().partitions.get_mut(&position.partition())
                && partition.flow != Flow::Stopped
            {
                partition.skip_to(offset);
            }
        }
        Ok(())
    }

    /// Stops the partition that has a corrupt batch. Returns an error if the batch is intact when it is read again.
    fn stop_at(&self, batch: &BadBatch) -> Result<()> {
        let feeds = self.topics.values().map(|served| &*served.feed);
        if corruption::locate(self.inspector, feeds, batch)? {
            return Ok(());
        }
        let text = format!(
            "a record batch arrived corrupt ({}), but was intact when read again; check the network connection to \
             the brokers",
            batch.reason
        );
        Err(Error::new(ErrorKind::Other, "receive").with_message(text))
    }

    /// Handles the error of a poll. Returns an error if the client must be replaced.
    fn note(&self, cause: KafkaError) -> Result<()> {
        let request = Request::read("receive", &self.shared.main);
        if let Some((code, _)) = self.consumer.client().fatal_error() {
            return Err(request.failed(KafkaError::MessageConsumptionFatal(code)));
        }
        let (code, error) = (cause.rdkafka_error_code(), request.failed(cause));
        match (code, error.kind()) {
            // The member reports this.
            (Some(Code::GroupAuthorizationFailed), _) => {}
            // The error does not name its topic.
            (Some(Code::TopicAuthorizationFailed), _) | (_, ErrorKind::NotFound) => {
                self.topics.values().for_each(|served| served.feed.needs_check.store(true, SeqCst));
            }
            // `check_connection` reports it if no other broker replies.
            (_, ErrorKind::Disconnected | ErrorKind::Timeout | ErrorKind::Unauthorized) => {}
            (_, ErrorKind::Other) => {
                let (group, cause) = (&self.shared.main.group, code.unwrap_or(Code::Unknown));
                tracing::warn!(target: LOG, group, error = %Escaped(&cause), "a fetch request failed, so \
                    records may be delayed; retrying");
            }
            _ => return Err(error),
        }
        Ok(())
    }

    /// Reports an outage, and finds out if it is over.
    fn check_connection(&self) -> Result<()> {
        let context = self.consumer.context();
        context.check_certificates()?;
        if context.probe(self.consumer.client(), "consume", Some(&self.shared.main.name)) {
            self.shared.report(None);
        } else if let Some(error) = context.outage() {
            tracing::debug!(target: LOG, error = %Escaped(Chain(&error)), "cannot fetch");
            self.shared.report(Some(error));
        }
        Ok(())
    }
}

impl FetchedTopic {
    fn stop_revoked(&mut self, consumer: &StandaloneConsumer) -> KafkaResult<()> {
        let revoked = self.assigned.extract_if(.., |ownership| ownership.is_revoked());
        let revoked: Vec<_> = revoked.map(|ownership| (ownership.partition, Offset::Invalid)).collect();
        if revoked.is_empty() {
            return Ok(());
        }
        let revoked = list(&self.feed.topic, revoked);
        consumer.incremental_unassign(&revoked)?;
        // A pause would outlast the assignment. This call also waits until the client has forgotten its positions.
        consumer.resume(&revoked)
    }

    /// Assigns the new partitions at their positions, and applies the feed's pauses.
    fn follow(&mut self, consumer: &StandaloneConsumer, is_drained: bool) -> KafkaResult<()> {
        let (topic, mut starts) = (&self.feed.topic, Vec::new());
        let mut assignment = self.feed.assignment();
        let (pause, resume) = assignment.update_pauses(is_drained);
        for (id, partition) in &mut assignment.partitions {
            // An earlier assignment of the partition must stop first.
            if partition.flow == Flow::Stopped
                && partition.corruption.is_none()
                && !partition.ownership.is_revoked()
                && self.assigned.iter().all(|ownership| ownership.partition != *id)
            {
                partition.flow = Flow::Running;
                self.assigned.push(Arc::clone(&partition.ownership));
                starts.push((*id, Offset::Offset(partition.position())));
            }
        }
        drop(assignment);
        let fetched = |ids: Vec<i32>| {
            let is_fetched = |id: &i32| self.assigned.iter().any(|ownership| ownership.partition == *id);
            list(topic, ids.into_iter().filter(is_fetched).map(|id| (id, Offset::Invalid)))
        };
        if !starts.is_empty() {
            consumer.incremental_assign(&list(topic, starts))?;
        }
        if !pause.is_empty() {
            consumer.pause(&fetched(pause))?;
        }
        if !resume.is_empty() {
            consumer.resume(&fetched(resume))?;
        }
        Ok(())
    }
}

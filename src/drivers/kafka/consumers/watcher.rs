//! The background thread that periodically checks the topics of all sources of a `Broker`.
//!
//! It finds out which topic an error of a shared client is about, finds stalled partitions, rechecks corrupt batches,
//! and tells each [`RetryConsumer`] the end offsets of its topic. The results go to the [`Feed`], the state of a
//! consumed topic, from which the driver reports them. No request is retried within a round, so that one topic cannot
//! hold up the others.

use std::collections::HashMap;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::{Consumers, RetryConsumer, RetryTopicState};
use crate::clock::{Clock, SystemClock, after};
use crate::drivers::kafka::clients::{Clients, Inspector};
use crate::drivers::kafka::feed::Feed;
use crate::drivers::kafka::names::ByPartition;
use crate::drivers::kafka::threads::Thread;
use crate::drivers::kafka::{LOG, corruption};
use crate::error::{Chain, ErrorKind, Escaped, Result};

/// The time between two checks of the feeds, and between two checks of the retry topics.
const FEED_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The time between two searches for stalls, and the time for which a partition must stand still to count as one.
const STALL_INTERVAL: Duration = Duration::from_secs(10);
const STALL_THRESHOLD: Duration = Duration::from_secs(20);

/// A running watcher. Dropping this ends it.
pub(super) struct Watcher {
    shared: Arc<Watched>,
    thread: Thread,
}

/// What the thread watches. The references are weak, so that the watcher keeps no source alive.
#[derive(Default)]
struct Watched {
    feeds: Mutex<Vec<Weak<Feed>>>,
    /// The consumers that the thread has not yet moved to its own list.
    new_retries: Mutex<Vec<Weak<RetryConsumer>>>,
    /// True if the retry topics are to be checked without waiting for their interval.
    expects_retries: AtomicBool,
}

impl Watcher {
    /// Returns the watcher of a `Broker`, and starts it if necessary.
    pub(super) fn get(Consumers { clients, watcher, .. }: &Consumers) -> Result<Arc<Self>> {
        let mut slot = watcher.lock();
        if let Some(watcher) = slot.upgrade().filter(|watcher| !watcher.thread.has_ended()) {
            return Ok(watcher);
        }
        let shared = Arc::<Watched>::default();
        let parts = (Arc::clone(clients), Arc::clone(&shared));
        let thread = clients.cluster.threads.spawn(move |stop| run(&parts.0, &parts.1, stop))?;
        let watcher = Arc::new(Self { shared, thread });
        *slot = Arc::downgrade(&watcher);
        Ok(watcher)
    }

    pub(super) fn watch_feed(&self, feed: &Arc<Feed>) {
        self.shared.feeds.lock().push(Arc::downgrade(feed));
    }

    pub(super) fn watch_retries(&self, retries: &Arc<RetryConsumer>) {
        self.shared.new_retries.lock().push(Arc::downgrade(retries));
        self.expect_retries();
    }

    /// Checks the retry topics now.
    fn expect_retries(&self) {
        self.shared.expects_retries.store(true, SeqCst);
        self.thread.wake();
    }
}

fn run(clients: &Clients, shared: &Watched, stop: &CancellationToken) {
    let inspector = Inspector::new(clients, "receive", stop).once();
    let (mut watched, mut retries_due_at, mut stalls) = (Vec::new(), SystemClock.now(), Stalls::default());
    while !stop.is_cancelled() {
        let feeds: Vec<_> = {
            let mut feeds = shared.feeds.lock();
            feeds.retain(|feed| feed.upgrade().is_some_and(|feed| !feed.is_closed()));
            feeds.iter().filter_map(Weak::upgrade).collect()
        };
        let mut result = feeds.iter().try_for_each(|feed| check_feed(inspector, feed));
        result = result.and(stalls.search(inspector, &feeds));
        for feed in &feeds {
            result = result.and(corruption::recheck(inspector, feed));
        }
        if shared.expects_retries.swap(false, SeqCst) || retries_due_at <= SystemClock.now() {
            watched.extend(
                shared.new_retries.lock().drain(..).map(|retries| (retries, RetryTopicState::default())),
            );
            result = result.and(check_retries(inspector, &mut watched));
            retries_due_at = after(SystemClock.now(), RETRY_INTERVAL);
        }
        // The members and the fetchers report an outage.
        if let Err(error) = result {
            tracing::debug!(target: LOG, error = %Escaped(Chain(&error)), "cannot look at the topics; trying again");
        }
        std::thread::park_timeout(FEED_INTERVAL);
    }
}

/// Finds out if a feed that needs a check or has a fault can read its topic. Returns an error if that stays unknown.
fn check_feed(inspector: Inspector<'_>, feed: &Feed) -> Result<()> {
    let had_fault = feed.fault().is_some();
    if !feed.needs_check.swap(false, SeqCst) && !had_fault {
        return Ok(());
    }
    match inspector.partitions(&feed.topic).and_then(|_| inspector.check_reading(&feed.topic)) {
        Ok(()) if had_fault => feed.recover(),
        Ok(()) => {}
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Refused) => feed.fail(error),
        Err(error) => {
            feed.needs_check.store(true, SeqCst);
            return Err(error);
        }
    }
    Ok(())
}

/// Asks for the end offsets of all retry topics at once, and lets each consumer join or leave its group.
fn check_retries(
    inspector: Inspector<'_>,
    watched: &mut Vec<(Weak<RetryConsumer>, RetryTopicState)>,
) -> Result<()> {
    watched.retain(|(retries, _)| retries.upgrade().is_some_and(|retries| !retries.is_closed()));
    let mut topics = Vec::new();
    for (retries, known) in &mut *watched {
        if let Some(retries) = retries.upgrade() {
            retries.refresh_partitions(inspector, known)?;
            topics.push((retries.topic.clone(), known.partitions.clone()));
        }
    }
    let asked: Vec<_> = topics.iter().map(|(topic, partitions)| (topic, &partitions[..])).collect();
    let ends = inspector
        .ends(&asked)
        .inspect_err(|_| watched.iter_mut().for_each(|(_, known)| known.invalidate_partitions()))?;
    let mut result = Ok(());
    for (retries, known) in &mut *watched {
        let Some(retries) = retries.upgrade() else { continue };
        let Some(ends) = ends.get(&retries.topic.name) else { continue };
        result = result.and(retries.check(inspector, known, ends));
    }
    result
}

/// Finds partitions that have records, but deliver none. The client reports neither an open transaction nor a missing
/// leader as an error.
#[derive(Default)]
struct Stalls {
    search_at: Option<Instant>,
    /// The time since which each group has awaited an offset that exists, by group, topic, partition and offset.
    since: HashMap<(String, String, i32, i64), Instant>,
}

impl Stalls {
    /// Sets [`Feed::stalled_partitions`] if a search is due. Blocks.
    fn search(&mut self, inspector: Inspector<'_>, feeds: &[Arc<Feed>]) -> Result<()> {
        let now = SystemClock.now();
        if now < *self.search_at.get_or_insert(after(now, STALL_INTERVAL)) {
            return Ok(());
        }
        self.search_at = Some(after(now, STALL_INTERVAL));
        let awaited: Vec<_> = feeds.iter().map(|feed| feed.awaited_offsets()).collect();
        let ids: Vec<Vec<_>> = awaited.iter().map(|offsets| offsets.keys().copied().collect()).collect();
        // One request shows that most partitions are at their end. It fails if any of them has no leader.
        let all: Vec<_> = feeds.iter().zip(&ids).map(|(feed, ids)| (&feed.topic, &ids[..])).collect();
        let (ends, mut since) = (inspector.ends(&all).ok(), HashMap::new());
        for (feed, mut offsets) in feeds.iter().zip(awaited) {
            let topic = &feed.topic;
            let ends = ends.as_ref().and_then(|ends| ends.get(&topic.name));
            offsets.retain(|id, offset| ends.and_then(|ends| ends.get(id)).is_none_or(|end| *offset < *end));
            let mut stalled_partitions = Vec::new();
            for (id, offset) in confirm(inspector, feed, offsets)? {
                let key = (topic.group.clone(), topic.name.clone(), id, offset);
                let first = self.since.get(&key).copied().unwrap_or(now);
                stalled_partitions.extend((after(first, STALL_THRESHOLD) <= now).then_some(id));
                since.insert(key, first);
            }
            *feed.stalled_partitions.lock() = stalled_partitions;
        }
        self.since = since;
        Ok(())
    }
}

/// Keeps the partitions that have no leader, or records from their offset on.
fn confirm(inspector: Inspector<'_>, feed: &Feed, mut offsets: ByPartition<i64>) -> Result<ByPartition<i64>> {
    if offsets.is_empty() || feed.fault().is_some() {
        return Ok(ByPartition::new());
    }
    let (mut led, _) = inspector.partitions_with_leader(&feed.topic)?;
    led.retain(|id| offsets.contains_key(id));
    let stored = inspector.stored(&feed.topic, &led)?;
    offsets.retain(|id, offset| stored.get(id).is_none_or(|stored| stored.start.max(*offset) < stored.end));
    Ok(offsets)
}

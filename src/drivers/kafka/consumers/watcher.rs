//! Looks at the topics of all sources, on one thread: finds the faults and stalls of feeds, and retries that no member reads.

use std::collections::HashMap;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::{Consumers, Retries, Survey};
use crate::clock::{Clock, SystemClock, after};
use crate::drivers::kafka::clients::{Clients, Inspector};
use crate::drivers::kafka::feed::Feed;
use crate::drivers::kafka::names::ByPartition;
use crate::drivers::kafka::threads::Thread;
use crate::drivers::kafka::{LOG, corruption};
use crate::error::{Chain, ErrorKind, Escaped, Result};

/// The time between two looks at the feeds, and between two at the retries.
const FEED_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The time between two searches, and that for which a partition must stand still.
const INTERVAL: Duration = Duration::from_secs(10);
const LIMIT: Duration = Duration::from_secs(20);

/// A running watcher. Dropping this ends it.
pub(super) struct Watcher {
    subjects: Arc<Subjects>,
    thread: Thread,
}

#[derive(Default)]
struct Subjects {
    feeds: Mutex<Vec<Weak<Feed>>>,
    new_retries: Mutex<Vec<Weak<Retries>>>,
    expects_retries: AtomicBool,
}

impl Watcher {
    /// Returns the watcher of a broker, and starts it if necessary.
    pub(super) fn get(Consumers { clients, watcher, .. }: &Consumers) -> Result<Arc<Self>> {
        let mut slot = watcher.lock();
        if let Some(watcher) = slot.upgrade().filter(|watcher| !watcher.thread.has_ended()) {
            return Ok(watcher);
        }
        let subjects = Arc::<Subjects>::default();
        let parts = (Arc::clone(clients), Arc::clone(&subjects));
        let thread = clients.cluster.threads.spawn(move |stop| run(&parts.0, &parts.1, stop))?;
        let watcher = Arc::new(Self { subjects, thread });
        *slot = Arc::downgrade(&watcher);
        Ok(watcher)
    }

    pub(super) fn watch_feed(&self, feed: &Arc<Feed>) {
        self.subjects.feeds.lock().push(Arc::downgrade(feed));
    }

    pub(super) fn watch_retries(&self, retries: &Arc<Retries>) {
        self.subjects.new_retries.lock().push(Arc::downgrade(retries));
        self.expect_retries();
    }

    /// Looks at the retries now.
    pub(super) fn expect_retries(&self) {
        self.subjects.expects_retries.store(true, SeqCst);
        self.thread.wake();
    }
}

fn run(clients: &Clients, subjects: &Subjects, stop: &CancellationToken) {
    let inspector = Inspector::new(clients, "receive", stop).once();
    let (mut surveys, mut survey_at, mut stalls) = (Vec::new(), SystemClock.now(), Stalls::default());
    while !stop.is_cancelled() {
        let feeds: Vec<_> = {
            let mut feeds = subjects.feeds.lock();
            feeds.retain(|feed| feed.upgrade().is_some_and(|feed| !feed.is_closed()));
            feeds.iter().filter_map(Weak::upgrade).collect()
        };
        let mut result = feeds.iter().try_for_each(|feed| check(inspector, feed));
        result = result.and(stalls.search(inspector, &feeds));
        for feed in &feeds {
            result = result.and(corruption::review(inspector, feed));
        }
        if subjects.expects_retries.swap(false, SeqCst) || survey_at <= SystemClock.now() {
            surveys.extend(subjects.new_retries.lock().drain(..).map(|retries| (retries, Survey::default())));
            result = result.and(survey(inspector, &mut surveys));
            survey_at = after(SystemClock.now(), RETRY_INTERVAL);
        }
        // The members and the fetchers report an outage.
        if let Err(error) = result {
            tracing::debug!(target: LOG, error = %Escaped(Chain(&error)), "cannot look at the topics; trying again");
        }
        std::thread::park_timeout(FEED_INTERVAL);
    }
}

/// Finds out if a feed that is suspect or has a fault can read its topic. Returns an error if that stays unknown.
fn check(inspector: Inspector<'_>, feed: &Feed) -> Result<()> {
    let had_fault = feed.fault().is_some();
    if !feed.is_suspect.swap(false, SeqCst) && !had_fault {
        return Ok(());
    }
    match inspector.partitions(&feed.topic).and_then(|_| inspector.check_reading(&feed.topic)) {
        Ok(()) if had_fault => feed.repair(),
        Ok(()) => {}
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Refused) => feed.fail(error),
        Err(error) => {
            feed.is_suspect.store(true, SeqCst);
            return Err(error);
        }
    }
    Ok(())
}

/// Asks for the ends of all topics for retries at once, and lets each queue respond to its own.
fn survey(inspector: Inspector<'_>, surveys: &mut Vec<(Weak<Retries>, Survey)>) -> Result<()> {
    surveys.retain(|(retries, _)| retries.upgrade().is_some_and(|retries| !retries.is_closed()));
    let mut topics = Vec::new();
    for (retries, survey) in &mut *surveys {
        if let Some(retries) = retries.upgrade() {
            retries.list(inspector, survey)?;
            topics.push((retries.topic.clone(), survey.partitions.clone()));
        }
    }
    let asked: Vec<_> = topics.iter().map(|(topic, partitions)| (topic, &partitions[..])).collect();
    let ends =
        inspector.ends(&asked).inspect_err(|_| surveys.iter_mut().for_each(|(_, survey)| survey.doubt()))?;
    let mut result = Ok(());
    for (retries, survey) in &mut *surveys {
        let Some(retries) = retries.upgrade() else { continue };
        let Some(ends) = ends.get(&retries.topic.name) else { continue };
        result = result.and(retries.review(inspector, survey, ends));
    }
    result
}

#[derive(Default)]
pub(super) struct Stalls {
    search_at: Option<Instant>,
    /// The time since which each group has awaited an offset that exists, by group, topic, partition and offset.
    since: HashMap<(String, String, i32, i64), Instant>,
}

impl Stalls {
    /// Sets [`Feed::withheld`] if a search is due. Blocks.
    pub(super) fn search(&mut self, inspector: Inspector<'_>, feeds: &[Arc<Feed>]) -> Result<()> {
        let now = SystemClock.now();
        if now < *self.search_at.get_or_insert(after(now, INTERVAL)) {
            return Ok(());
        }
        self.search_at = Some(after(now, INTERVAL));
        let awaited: Vec<_> = feeds.iter().map(|feed| feed.awaited_offsets()).collect();
        let ids: Vec<Vec<_>> = awaited.iter().map(|offsets| offsets.keys().copied().collect()).collect();
        // One request shows that most partitions are at their end. It fails if any of them has no leader.
        let all: Vec<_> = feeds.iter().zip(&ids).map(|(feed, ids)| (&feed.topic, &ids[..])).collect();
        let (ends, mut since) = (inspector.ends(&all).ok(), HashMap::new());
        for (feed, mut offsets) in feeds.iter().zip(awaited) {
            let topic = &feed.topic;
            let ends = ends.as_ref().and_then(|ends| ends.get(&topic.name));
            offsets.retain(|id, offset| ends.and_then(|ends| ends.get(id)).is_none_or(|end| *offset < *end));
            let mut withheld = Vec::new();
            for (id, offset) in confirm(inspector, feed, offsets)? {
                let key = (topic.group.clone(), topic.name.clone(), id, offset);
                let first = self.since.get(&key).copied().unwrap_or(now);
                withheld.extend((after(first, LIMIT) <= now).then_some(id));
                since.insert(key, first);
            }
            *feed.withheld.lock() = withheld;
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
    let (mut led, _) = inspector.led_partitions(&feed.topic)?;
    led.retain(|id| offsets.contains_key(id));
    let stored = inspector.stored(&feed.topic, &led)?;
    offsets.retain(|id, offset| stored.get(id).is_none_or(|stored| stored.start.max(*offset) < stored.end));
    Ok(offsets)
}

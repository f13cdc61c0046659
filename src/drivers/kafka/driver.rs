//! Fetches and settles for the queues of a source.

use std::iter::{empty, repeat_n};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::future::join_all;
use parking_lot::Mutex;

use super::clients::Clients;
use super::feed::{Room, Shares, Token};
use super::findings;
use super::inputs::Inputs;
use super::names::Role;
use super::reading::Reading;
use super::record::Record;
use crate::clock::{Clock, LONGEST_WAIT, SystemClock, after, within};
use crate::engine::{Action, Check, Credit, Driver, Fetch, Findings, RetryStore, SourceFacts, WaitingRetry};
use crate::error::Result;
use crate::message::Message;
use crate::source::{Capabilities, Destination, KeyFacts, PartitionLimits, SourceOptions};

/// The time without a record after which a stopped partition counts as a stall of the source.
const QUIET: Duration = Duration::from_secs(20);

/// The longest time between two fetches. The feeds announce their records, so this finds only a thread that has ended.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct KafkaDriver {
    name: String,
    inputs: Inputs,
    /// The time of the last fetch that has found records.
    fetched_at: Mutex<Instant>,
    /// Decides which topic is asked first, so that none holds up the others.
    turn: AtomicUsize,
    limits: Mutex<Option<PartitionLimits>>,
    /// True if records may wait for room in the share of their partition.
    awaits_room: AtomicBool,
}

impl KafkaDriver {
    pub(super) async fn join(clients: &Arc<Clients>, name: &str, options: &SourceOptions) -> Result<Self> {
        let inputs = Inputs::open(clients, name, options).await?;
        Ok(Self {
            name: name.into(),
            inputs,
            fetched_at: Mutex::new(SystemClock.now()),
            turn: 0.into(),
            limits: Mutex::default(),
            awaits_room: false.into(),
        })
    }

    /// Returns `None` if no partition can hold up another.
    fn shares(&self, readings: &[Arc<Reading>]) -> Option<Shares> {
        let limits = (*self.limits.lock())?;
        // The partitions of other members count, too, because a rebalance can bring them while the pool is full.
        let feeds = readings.iter().map(|reading| &reading.feed);
        let partitions =
            feeds.clone().map(|feed| feed.partition_count.max(feed.assignment().partitions.len())).sum();
        if partitions < 2 {
            return None;
        }
        // Set before counting, so that no settlement is missed.
        self.awaits_room.store(true, Ordering::SeqCst);
        let mut shares = Shares::new(limits, partitions);
        for feed in feeds {
            feed.assignment().partitions.values().for_each(|partition| shares.count(&partition.ownership));
        }
        Some(shares)
    }

    fn announce_room(&self) {
        if self.awaits_room.load(Ordering::SeqCst) {
            self.inputs.arrived.notify_one();
        }
    }
}

/// Records an action in the progress of its partition.
fn apply(token: &Token, action: &Action) -> Result<()> {
    match action {
        Action::Remove | Action::Retry { .. } | Action::DeadLetter(_) => token.feed()?.finish(token, empty()),
        Action::Requeue => token.feed()?.requeue(token),
        Action::Extend => Ok(()),
    }
}

/// Records all actions. Consecutive acks for one partition share a lock, and mostly one change of its progress.
fn apply_all(batch: &[(Token, Action)]) -> Vec<Result<()>> {
    let mut results = Vec::with_capacity(batch.len());
    let runs = batch.chunk_by(|a, b| {
        matches!((&a.1, &b.1), (Action::Remove, Action::Remove)) && a.0.has_same_owner(&b.0)
    });
    for run in runs {
        let result = match run {
            [] => continue,
            [(token, action)] => apply(token, action),
            [(first, _), others @ ..] => {
                first.feed().and_then(|feed| feed.finish(first, others.iter().map(|(token, _)| token)))
            }
        };
        results.extend(repeat_n(result, run.len()));
    }
    results
}

impl Driver for KafkaDriver {
    type Token = Token;

    fn queue_name(&self) -> &str {
        &self.name
    }

    fn dead_letter_destination(&self, message: &Message) -> Destination {
        // Each topic of a list or a pattern has its own dead letters.
        let (inputs, record) = (self.inputs.all(), message.metadata::<Record>());
        let origin = inputs.iter().map(|input| input.destinations()).find(|destinations| {
            inputs.len() == 1
                || record.is_some_and(|record| *record.topic == *destinations.topics.first().name)
        });
        origin.map_or(Destination::Unknown, |destinations| destinations.of_dead_letters())
    }

    fn facts(&self) -> SourceFacts {
        let capabilities = Capabilities::new().with_retries_overtake(true).with_partitioned(true);
        let keys = KeyFacts { is_left_to_consumer: self.inputs.is_keyed, ..KeyFacts::default() };
        SourceFacts {
            poll_interval: POLL_INTERVAL,
            needs_checks: true,
            keys,
            retry_store: RetryStore::Position,
            ..SourceFacts::new("kafka", capabilities)
        }
    }

    async fn fetch(&self, Fetch { max, bytes }: Fetch) -> Result<Vec<(Message, Token)>> {
        let mut room = Room { records: max, bytes };
        let mut fetched = Vec::new();
        let mut readings = self.inputs.readings();
        let mut shares = self.shares(&readings);
        readings.retain(|reading| reading.feed.has_available());
        let first = self.turn.fetch_add(1, Ordering::Relaxed) % readings.len().max(1);
        readings.rotate_left(first);
        let commits: Vec<_> = readings
            .iter()
            .filter_map(|reading| reading.take(&mut room, shares.as_mut(), &mut fetched))
            .collect();
        if let Some(shares) = shares {
            fetched.iter().for_each(|(message, token)| token.enter_prefetch(message));
            self.awaits_room.store(shares.is_exhausted, Ordering::SeqCst);
        }
        join_all(commits).await;
        if fetched.is_empty() {
            self.inputs.health()?;
        } else {
            *self.fetched_at.lock() = SystemClock.now();
        }
        Ok(fetched)
    }

    async fn settle(&self, batch: &[(Token, Action)]) -> Result<Vec<Result<()>>> {
        // Also if the action fails: a retry that then waits in this process is no part of the prefetch.
        for (token, _) in batch.iter().filter(|(_, action)| !matches!(action, Action::Extend)) {
            token.leave_prefetch();
        }
        self.announce_room();
        let is_local = |(token, action): &(Token, Action)| {
            matches!(action, Action::Remove | Action::Requeue) && token.role() != Role::DeadLetters
        };
        if batch.iter().all(is_local) {
            return Ok(apply_all(batch));
        }
        let settled = batch.iter().map(|(token, action)| async move {
            token.feed()?.destinations.store(&self.inputs.clients.copies, token, action).await?;
            apply(token, action)
        });
        Ok(join_all(settled).await)
    }

    async fn wait(&self) {
        let due = self.inputs.readings().iter().filter_map(|reading| reading.feed.next_due()).min();
        let limit =
            due.map_or(LONGEST_WAIT, |due| due.duration_since(SystemClock.wall()).unwrap_or_default());
        within(&SystemClock, limit, self.inputs.arrived.notified()).await;
    }

    async fn check(&self, Check { is_first, .. }: Check) -> Result<Findings> {
        if !is_first {
            self.inputs.refresh().await?;
        }
        Ok(findings::find(&self.inputs, after(*self.fetched_at.lock(), QUIET) <= SystemClock.now()))
    }

    fn note_retry(&self, token: &Token, retry: WaitingRetry) {
        if let Ok(feed) = token.feed() {
            feed.note_retry(token, retry);
        }
    }

    fn noted_retry(&self, token: &Token) -> Option<WaitingRetry> {
        token.retry()
    }

    fn is_lost(&self, token: &Token) -> bool {
        token.is_lost()
    }

    fn set_in_use(&self, token: &Token, in_use: bool) -> bool {
        let is_owned = token.set_in_use(in_use);
        if in_use {
            self.announce_room();
        }
        is_owned
    }

    async fn prefetch(&self, credit: Credit) -> Result<()> {
        *self.limits.lock() = credit.limits.partitions;
        Ok(())
    }

    async fn flush(&self) -> Result<()> {
        join_all(self.inputs.readings().iter().map(|reading| reading.flush())).await.into_iter().collect()
    }

    async fn close(&self) -> Result<()> {
        self.inputs.close().await
    }
}

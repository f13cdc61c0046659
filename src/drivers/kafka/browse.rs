//! Looks at a topic without joining its group: counts and browses records, and finds the dead letters that remain.

use std::collections::{BTreeMap, HashMap};
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::{Message as _, Offset};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::checkpoint::Checkpoint;
use super::connection::{Cluster, Context, partitions, persist};
use super::errors::Request;
use super::message::{Incoming, read};
use super::names::{Role, Topic};
use super::offsets::{ByPartition, bounds, committed, list, progress};
use super::options::{REQUEST_LIMIT, Start};
use super::packed::Packed;
use super::record::Record;
use super::threads::TICK;
use crate::broker::Visitor;
use crate::clock::{Clock, SystemClock, after};
use crate::error::{ErrorKind, Result};
use crate::message::Message;

impl ConsumerContext for Context<()> {}

/// The offsets of the dead letters that remain in a partition, with the due times of the delayed ones.
type Remaining = BTreeMap<i64, Option<SystemTime>>;

/// A consumer for one task. Each method blocks.
pub(super) struct Reader<'a> {
    consumer: BaseConsumer<Context<()>>,
    topic: &'a Topic,
    request: Request<'a>,
    stop: &'a CancellationToken,
    partitions: Vec<i32>,
}

/// Runs a task with a reader on its own thread.
pub(super) async fn with_reader<T: Send + 'static>(
    cluster: &Arc<Cluster>,
    operation: &'static str,
    topic: &Topic,
    task: impl FnOnce(&Reader<'_>) -> Result<T> + Send + 'static,
) -> Result<T> {
    let (shared, topic) = (Arc::clone(cluster), topic.clone());
    let started =
        cluster.threads.start(move |stop, reply| match Reader::open(&shared, operation, &topic, stop) {
            Ok(reader) => reply.send(task(&reader)),
            Err(error) => reply.send(Err(error)),
        });
    Ok(started.await?.0)
}

/// Passes the unfinished messages of a topic to `visitor`.
pub(super) async fn scan(cluster: &Arc<Cluster>, topic: &Topic, visitor: &mut Visitor<'_>) -> Result<()> {
    let (sender, mut messages) = mpsc::channel(32);
    let read = with_reader(cluster, "browse", topic, move |reader| {
        reader.browse(|message| sender.blocking_send(message).is_ok())
    });
    let visit = async move {
        while visitor.wanted() > 0
            && let Some(message) = messages.recv().await
        {
            visitor.visit(message);
        }
        drop(messages); // ends the reader
    };
    tokio::join!(read, visit).0
}

impl<'a> Reader<'a> {
    pub(super) fn open(
        cluster: &Arc<Cluster>,
        operation: &'static str,
        topic: &'a Topic,
        stop: &'a CancellationToken,
    ) -> Result<Self> {
        let (consumer, request) =
            (cluster.client(cluster.options.reader(topic), ())?, Request::read(operation, topic));
        let reader = Self { consumer, topic, request, stop, partitions: Vec::new() };
        let count = reader.persist(|limit| partitions(reader.consumer.client(), request, limit))?;
        Ok(Self { partitions: (0..count).collect(), ..reader })
    }

    /// Returns an error if the user may not read the topic.
    pub(super) fn check_permission(&self) -> Result<()> {
        let ends = self.partitions.iter().map(|partition| (*partition, Offset::End));
        self.consumer.assign(&list(self.topic, ends)).map_err(|error| self.request.failed(error))?;
        self.next(|_| true).map(drop)
    }

    /// Returns the number of unfinished offsets. It is exact for topics without gaps.
    pub(super) fn count(&self) -> Result<u64> {
        Ok(self.progress()?.values().map(|(checkpoint, stored)| checkpoint.unfinished_in(stored)).sum())
    }

    /// Returns the number of dead letters that are due, and of those that a consumer has delayed.
    pub(super) fn count_dead_letters(&self) -> Result<(u64, u64)> {
        let (remaining, now) = (self.scan(&self.stored()?)?, SystemClock.wall());
        let times = remaining.values().flat_map(Remaining::values);
        let delayed = times.clone().flatten().filter(|due| now < **due).count() as u64;
        Ok((times.count() as u64 - delayed, delayed))
    }

    /// Passes on the unfinished messages that are due, until `visit` returns false.
    fn browse(&self, visit: impl Fn(Message) -> bool) -> Result<()> {
        let (progress, now) = (self.progress()?, SystemClock.wall());
        self.read(unfinished(&progress), |partition, offset, incoming| match incoming {
            Incoming::Message(stored)
                if stored.due.is_none_or(|due| due <= now)
                    && progress
                        .get(&partition)
                        .is_some_and(|(checkpoint, _)| !checkpoint.is_finished(offset))
                    && !visit(stored.message(self.topic)) =>
            {
                ControlFlow::Break(())
            }
            _ => ControlFlow::Continue(()),
        })
    }

    /// Returns the earliest timestamp among the first unfinished records of all partitions.
    pub(super) fn oldest(&self) -> Result<Option<SystemTime>> {
        let (mut ranges, mut times) = (unfinished(&self.progress()?), Vec::new());
        self.assign(&mut ranges)?;
        while !ranges.is_empty() {
            let (id, first) = self.next(|id| ranges.contains_key(&id))?;
            if let Some((_, Incoming::Message(stored))) = first {
                times.extend(
                    stored.message(self.topic).metadata::<Record>().and_then(|record| record.timestamp),
                );
            }
            ranges.remove(&id);
            self.consumer
                .pause(&list(self.topic, [(id, Offset::Invalid)]))
                .map_err(|error| self.request.failed(error))?;
        }
        self.consumer.unassign().map_err(|error| self.request.failed(error))?;
        Ok(times.into_iter().min())
    }

    /// Returns the finished and the stored offsets of each partition.
    pub(super) fn progress(&self) -> Result<ByPartition<(Checkpoint, Range<i64>)>> {
        let Self { consumer, topic, partitions, .. } = self;
        let (stored, skipped) = (self.stored()?, self.skipped_partitions()?);
        let checkpoints: Vec<_> = match topic.role {
            Role::DeadLetters => stored
                .values()
                .zip(self.scan(&stored)?.values())
                .map(|(all, remaining)| finished_except(all, remaining))
                .collect(),
            Role::Main | Role::Retries => self
                .ask(|limit| progress(consumer, topic, partitions, skipped, limit))?
                .into_values()
                .collect(),
        };
        Ok(stored.into_iter().zip(checkpoints).map(|((id, all), done)| (id, (done, all))).collect())
    }

    /// Returns the number of partitions that begin at their end.
    ///
    /// Only a new group skips records. For any other, a partition without a commit was added later, and has only new ones.
    pub(super) fn skipped_partitions(&self) -> Result<i32> {
        let Self { consumer, topic, partitions, .. } = self;
        let skips = consumer.context().cluster.options.starts_at_end(topic)
            && self.ask(|limit| committed(consumer, topic, partitions, limit))?.is_empty();
        Ok(if skips { partitions.len() as i32 } else { 0 })
    }

    fn stored(&self) -> Result<ByPartition<Range<i64>>> {
        let side = |side| self.ask(|limit| bounds(&self.consumer, self.topic, &self.partitions, side, limit));
        let sides = side(Start::Earliest)?.into_iter().zip(side(Start::Latest)?.into_values());
        Ok(sides.map(|((partition, start), end)| (partition, start..end)).collect())
    }

    /// Finds the dead letters that are not deleted.
    ///
    /// Commits cannot do this job: they expire after a week without a member, and deleted dead letters would return.
    fn scan(&self, stored: &ByPartition<Range<i64>>) -> Result<ByPartition<Remaining>> {
        let mut found: ByPartition<_> = stored.keys().map(|id| (*id, HashMap::new())).collect();
        self.read(stored.clone(), |partition, offset, incoming| {
            let letters = found.entry(partition).or_default();
            match incoming {
                Incoming::Message(letter) => letters.insert(letter.identity, (offset, letter.due)),
                Incoming::Deletion(identity) => letters.remove(&identity),
                Incoming::NotOurs => None,
            };
            ControlFlow::Continue(())
        })?;
        Ok(found.into_iter().map(|(id, letters)| (id, letters.into_values().collect())).collect())
    }

    fn read(
        &self,
        mut ranges: ByPartition<Range<i64>>,
        mut visit: impl FnMut(i32, i64, Incoming) -> ControlFlow<()>,
    ) -> Result<()> {
        self.assign(&mut ranges)?;
        while !ranges.is_empty() {
            match self.next(|id| ranges.contains_key(&id))? {
                (id, Some((offset, incoming))) if ranges.get(&id).is_some_and(|range| offset < range.end) => {
                    if visit(id, offset, incoming).is_break() {
                        break;
                    }
                }
                (id, _) => drop(ranges.remove(&id)),
            }
        }
        self.consumer.unassign().map_err(|error| self.request.failed(error))
    }

    /// Starts to read the ranges, and removes the empty ones.
    fn assign(&self, ranges: &mut ByPartition<Range<i64>>) -> Result<()> {
        ranges.retain(|_, range| !range.is_empty());
        let starts = ranges.iter().map(|(partition, range)| (*partition, Offset::Offset(range.start)));
        self.consumer.assign(&list(self.topic, starts)).map_err(|error| self.request.failed(error))
    }

    /// Returns a partition with its next record, or with `None` at its end. Other partitions do not extend the wait.
    fn next(&self, is_wanted: impl Fn(i32) -> bool) -> Result<(i32, Option<(i64, Incoming)>)> {
        let end = after(SystemClock.now(), REQUEST_LIMIT);
        while SystemClock.now() < end && !self.stop.is_cancelled() {
            match self.consumer.poll(TICK) {
                Some(Ok(record)) if is_wanted(record.partition()) => {
                    return Ok((
                        record.partition(),
                        Some((record.offset(), read(Packed::new(&record, None), self.topic))),
                    ));
                }
                Some(Err(KafkaError::PartitionEOF(id))) if is_wanted(id) => return Ok((id, None)),
                None | Some(Ok(_) | Err(KafkaError::PartitionEOF(_))) => {}
                Some(Err(error)) => self.tolerate(error)?,
            }
        }
        let timeout = || self.request.failed(KafkaError::MessageConsumption(Code::OperationTimedOut));
        Err(self.consumer.context().outage().unwrap_or_else(timeout))
    }

    /// Returns the error, unless it is about a connection, which the client opens again.
    fn tolerate(&self, error: KafkaError) -> Result<()> {
        let error = self.request.failed(error);
        if matches!(error.kind(), ErrorKind::Disconnected | ErrorKind::Timeout) { Ok(()) } else { Err(error) }
    }

    fn ask<T>(&self, request: impl Fn(Duration) -> KafkaResult<T>) -> Result<T> {
        self.persist(|limit| request(limit).map_err(|error| self.request.failed(error)))
    }

    fn persist<T>(&self, request: impl Fn(Duration) -> Result<T>) -> Result<T> {
        persist(self.stop, |limit| {
            // The client asks for its token, and reports a missing permission for the group, only in a poll.
            while let Some(Err(error)) = self.consumer.poll(Duration::from_millis(2)) {
                self.tolerate(error)?;
            }
            request(limit)
        })
    }
}

/// Returns the offsets from the first unfinished one on.
fn unfinished(progress: &ByPartition<(Checkpoint, Range<i64>)>) -> ByPartition<Range<i64>> {
    progress
        .iter()
        .map(|(id, (checkpoint, all))| (*id, checkpoint.offset().max(all.start)..all.end))
        .collect()
}

fn finished_except(all: &Range<i64>, remaining: &Remaining) -> Checkpoint {
    let (mut checkpoint, mut start) = (Checkpoint::at(all.start), all.start);
    for &offset in remaining.keys().chain([&all.end]) {
        checkpoint.finish(start..offset);
        start = offset + 1;
    }
    checkpoint
}

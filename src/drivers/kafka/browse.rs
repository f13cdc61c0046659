//! Reads the records of a topic without joining its group: for browsing, for counts, and for probes of single offsets.
//!
//! Nothing here commits. In the main and the retry topic, the group's commit shows which records are finished. In the
//! dead-letter topic, a dead letter remains until a deletion record with its identity follows, so that topic is read as
//! a whole.
//!
//! [`Reader`] blocks, so call it inside [`Clients::inspect`].

use std::cell::Cell;
use std::collections::{BTreeMap, HashMap};
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rdkafka::consumer::Consumer;
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::{Message as _, Offset};
use tokio::sync::mpsc;

use super::cached::Cached;
use super::checkpoint::Checkpoint;
use super::clients::{Clients, Inspector, Progress, StandaloneConsumer, TURN_TIMEOUT, list};
use super::connection::partitions;
use super::errors::Request;
use super::message::{Incoming, Record, read};
use super::names::{ByPartition, Role, Topic};
use super::options::REQUEST_TIMEOUT;
use super::packed::Packed;
use super::signals::BadBatch;
use super::threads::TICK;
use crate::broker::backend::{Part, Visitor};
use crate::clock::{Clock, SystemClock, after};
use crate::error::{ErrorKind, Result};
use crate::message::Message;

/// The timeout for finding out if one batch can be read. Other partitions may wait for the result.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

/// The number of offsets in each partition that a count of the due retries reads.
const MAX_COUNTED: i64 = 2_000;

/// The offsets of the dead letters that remain in a partition, with the due times of the delayed ones.
type Remaining = BTreeMap<i64, Option<SystemTime>>;

/// A partition with the offset and the content of its next record, or with `None` at the partition's end.
type Next = (i32, Option<(i64, Incoming)>);

/// Passes the unfinished messages of a topic to `visitor`.
pub(super) async fn scan(clients: &Arc<Clients>, topic: &Topic, visitor: &mut Visitor<'_>) -> Result<()> {
    let ((sender, mut messages), topic) = (mpsc::channel(32), topic.clone());
    let is_delayed = visitor.part() == Part::Delayed;
    let read = clients.inspect("browse", move |inspector| {
        Reader { inspector, topic: &topic }
            .browse(is_delayed, |message| sender.blocking_send(message).is_ok())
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

/// The tasks that need the records of a topic. Each method blocks.
pub(super) struct Reader<'a> {
    pub(super) inspector: Inspector<'a>,
    pub(super) topic: &'a Topic,
}

impl Reader<'_> {
    /// Returns an error if the user may not read the topic. This needs no permission on a group.
    pub(super) fn check_permission(&self) -> Result<()> {
        let ends = self.inspector.partitions(self.topic)?.into_iter().map(|id| (id, Offset::End));
        self.with_consumer(&Vec::from_iter(ends), |consumer| self.next(consumer, |_| true).map(drop))
    }

    /// Returns the next batch from `offset` on, if it cannot be decoded.
    pub(super) fn bad_batch_at(&self, partition: i32, offset: i64) -> Result<Option<BadBatch>> {
        let mut found = None;
        let read = self.with_consumer(&[(partition, Offset::Offset(offset))], |consumer| {
            found = self.poll(consumer, PROBE_TIMEOUT, |id| id == partition)?.err();
            // An error discards the client, which now reads on from a random offset.
            found.as_ref().map_or(Ok(()), |batch| Err(self.request().undecodable(batch)))
        });
        if found.is_some() { Ok(found) } else { read.map(|()| None) }
    }

    /// Returns true if the first record is a retry or a dead letter, and `None` if there is no record.
    pub(super) fn starts_with_copy(&self) -> Result<Option<bool>> {
        let mut is_copy = None;
        self.read(self.stored()?, |_, _, incoming| {
            let Incoming::Message(stored) = incoming else { return ControlFlow::Continue(()) };
            is_copy = Some(stored.is_copy);
            ControlFlow::Break(())
        })?;
        Ok(is_copy)
    }

    /// Returns the number of dead letters that are due, and of those that a consumer has delayed.
    pub(super) fn count_dead_letters(&self) -> Result<(u64, u64)> {
        let (remaining, now) = (self.scan(&self.stored()?)?, SystemClock.wall());
        let times = remaining.values().flat_map(Remaining::values);
        let delayed = times.clone().flatten().filter(|due| now < **due).count() as u64;
        Ok((times.count() as u64 - delayed, delayed))
    }

    /// Returns the number of retries that are due, and the earliest due time among them.
    ///
    /// Reads only the start of each partition, whose delays are similar. The later records count like the last one read.
    pub(super) fn due_retries(&self) -> Result<(u64, Option<SystemTime>)> {
        let (progress, now) = (self.progress()?, SystemClock.wall());
        let mut ranges = unfinished(&progress);
        ranges
            .values_mut()
            .for_each(|range| range.end = range.end.min(range.start.saturating_add(MAX_COUNTED)));
        // `is_last_due` tells for each partition if the last unfinished retry that was read is due.
        let (mut count, mut earliest, mut is_last_due) = (0, None, ByPartition::new());
        self.read(ranges.clone(), |partition, offset, incoming| {
            if let Incoming::Message(stored) = incoming
                && progress.get(&partition).is_some_and(|(checkpoint, _)| !checkpoint.is_finished(offset))
            {
                let is_due = stored.due.is_none_or(|due| due <= now);
                is_last_due.insert(partition, is_due);
                count += u64::from(is_due);
                earliest = earliest.into_iter().chain(stored.ready_at().filter(|_| is_due)).min();
            }
            ControlFlow::Continue(())
        })?;
        for ((partition, (checkpoint, all)), read) in progress.iter().zip(ranges.values()) {
            if is_last_due.get(partition) != Some(&false) && read.end < all.end {
                count += checkpoint.unfinished_in(&(read.end..all.end));
            }
        }
        Ok((count, earliest))
    }

    /// Passes on the unfinished messages that are delayed, or else those that are due, until `visit` returns false.
    fn browse(&self, is_delayed: bool, visit: impl Fn(Message) -> bool) -> Result<()> {
        let (progress, now) = (self.progress()?, SystemClock.wall());
        self.read(unfinished(&progress), |partition, offset, incoming| match incoming {
            Incoming::Message(stored)
                if stored.due.is_some_and(|due| now < due) == is_delayed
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
        self.with_consumer(&starts(&mut ranges), |consumer| {
            while !ranges.is_empty() {
                let (id, first) = self.next(consumer, |id| ranges.contains_key(&id))?;
                if let Some((_, Incoming::Message(stored))) = first {
                    let message = stored.message(self.topic);
                    times.extend(message.metadata::<Record>().and_then(|record| record.timestamp));
                }
                ranges.remove(&id);
                let done = list(self.topic, [(id, Offset::Invalid)]);
                consumer.incremental_unassign(&done).map_err(|error| self.request().failed(error))?;
            }
            Ok(())
        })?;
        Ok(times.into_iter().min())
    }

    /// Returns the finished and the stored offsets of each partition.
    pub(super) fn progress(&self) -> Result<Progress> {
        if self.topic.role != Role::DeadLetters {
            return self.inspector.progress(self.topic);
        }
        let stored = self.stored()?;
        let remaining = self.scan(&stored)?.into_values();
        let both = stored.into_iter().zip(remaining);
        Ok(both.map(|((id, all), remaining)| (id, (finished_except(&all, &remaining), all))).collect())
    }

    /// Returns the offsets that the log of each partition has now.
    fn stored(&self) -> Result<ByPartition<Range<i64>>> {
        self.inspector.stored(self.topic, &self.inspector.partitions(self.topic)?)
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

    /// Passes the partition, the offset and the content of each record in `ranges` to `visit`, until that breaks.
    fn read(
        &self,
        mut ranges: ByPartition<Range<i64>>,
        mut visit: impl FnMut(i32, i64, Incoming) -> ControlFlow<()>,
    ) -> Result<()> {
        self.with_consumer(&starts(&mut ranges), |consumer| {
            while !ranges.is_empty() {
                let (id, next) = self.next(consumer, |id| ranges.contains_key(&id))?;
                let end = ranges.get(&id).map_or(0, |range| range.end);
                let next = next.filter(|(offset, _)| *offset < end);
                if next.as_ref().is_none_or(|(offset, _)| offset + 1 == end) {
                    ranges.remove(&id);
                }
                if next.is_some_and(|(offset, incoming)| visit(id, offset, incoming).is_break()) {
                    break;
                }
            }
            Ok(())
        })
    }

    /// Runs a task with a consumer that reads from `starts`, unless there are none.
    ///
    /// Uses the shared consumer, or a temporary one if another task keeps that for long. After an error, the
    /// consumer is discarded, because its assignment and its position are unknown.
    fn with_consumer(
        &self,
        starts: &[(i32, Offset)],
        task: impl FnOnce(&StandaloneConsumer) -> Result<()>,
    ) -> Result<()> {
        let Clients { cluster, readers, .. } = self.inspector.clients;
        if starts.is_empty() {
            return Ok(());
        }
        let (turn, own, is_new) = (readers.wait_for_turn(), Cached::default(), Cell::new(false));
        let cached = if turn.is_some() { &readers.shared } else { &own };
        let create = || {
            is_new.set(true);
            cluster.client(cluster.options.reader(self.topic), ())
        };
        let consumer = cached.get(&cluster.threads, create, |_| std::thread::park_timeout(TICK))?;
        let run = || {
            if !is_new.get() {
                // The client remembers a missing permission, and the id of a topic that was deleted. An error of
                // this request appears again in the task.
                drop(partitions(consumer.client(), self.request(), TURN_TIMEOUT));
            }
            let check = |result: Result<(), KafkaError>| result.map_err(|error| self.request().failed(error));
            check(consumer.assign(&list(self.topic, starts.iter().copied())))?;
            task(&consumer).and(check(consumer.unassign()))
        };
        run().inspect_err(|_| consumer.discard())
    }

    fn next(&self, consumer: &StandaloneConsumer, is_wanted: impl Fn(i32) -> bool) -> Result<Next> {
        self.poll(consumer, REQUEST_TIMEOUT, is_wanted)?.map_err(|batch| self.request().undecodable(&batch))
    }

    /// Waits for the next record or the end of a wanted partition. Other partitions do not extend the wait.
    fn poll(
        &self,
        consumer: &StandaloneConsumer,
        timeout: Duration,
        is_wanted: impl Fn(i32) -> bool,
    ) -> Result<Result<Next, BadBatch>> {
        let end = after(SystemClock.now(), timeout);
        while SystemClock.now() < end && !self.inspector.stop.is_cancelled() {
            match consumer.poll(TICK) {
                Some(Ok(record)) if is_wanted(record.partition()) => {
                    let incoming = read(Packed::new(&record, None), self.topic);
                    return Ok(Ok((record.partition(), Some((record.offset(), incoming)))));
                }
                Some(Err(KafkaError::PartitionEOF(id))) if is_wanted(id) => return Ok(Ok((id, None))),
                None | Some(Ok(_) | Err(KafkaError::PartitionEOF(_))) => {}
                // The consumer has a group only because librdkafka asks for one.
                Some(Err(error)) if error.rdkafka_error_code() == Some(Code::GroupAuthorizationFailed) => {}
                Some(Err(error)) => match consumer.context().signals.take_bad_batch() {
                    Some(batch) => return Ok(Err(batch)),
                    None => self.tolerate(consumer, error)?,
                },
            }
        }
        let timed_out = || self.request().failed(KafkaError::MessageConsumption(Code::OperationTimedOut));
        Err(consumer.context().outage().unwrap_or_else(timed_out))
    }

    /// Returns the error, unless it is about a connection that the client opens again.
    fn tolerate(&self, consumer: &StandaloneConsumer, error: KafkaError) -> Result<()> {
        let error = self.request().failed(error);
        match error.kind() {
            ErrorKind::Disconnected | ErrorKind::Timeout | ErrorKind::Unauthorized => {
                consumer.context().refusal().map_or(Ok(()), Err)
            }
            _ => Err(error),
        }
    }

    fn request(&self) -> Request<'_> {
        Request::read(self.inspector.operation, self.topic)
    }
}

/// Removes the empty ranges, and returns the starts of the others.
fn starts(ranges: &mut ByPartition<Range<i64>>) -> Vec<(i32, Offset)> {
    ranges.retain(|_, range| !range.is_empty());
    ranges.iter().map(|(partition, range)| (*partition, Offset::Offset(range.start))).collect()
}

/// Returns the offsets from the first unfinished one on.
fn unfinished(progress: &Progress) -> ByPartition<Range<i64>> {
    progress
        .iter()
        .map(|(id, (checkpoint, all))| (*id, checkpoint.offset().max(all.start)..all.end))
        .collect()
}

/// Returns a checkpoint in which all offsets are finished except the remaining dead letters.
fn finished_except(all: &Range<i64>, remaining: &Remaining) -> Checkpoint {
    let (mut checkpoint, mut start) = (Checkpoint::at(all.start), all.start);
    for &offset in remaining.keys().chain([&all.end]) {
        checkpoint.finish(start..offset);
        start = offset + 1;
    }
    checkpoint
}

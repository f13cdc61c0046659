//! Implements [`Driver`] for one consumer group. Settles messages, and leaves fetching to a [`Receiver`].
//!
//! A batch is settled by `settle.lua`, by `keyed/settle.lua` for a keyed queue, or by the cheaper `ack.lua` if it has
//! only acks. A stream entry cannot change, so a retry, a requeue or a dead letter adds a copy, and then removes the
//! original.
//!
//! A token has a `lease` only if it is from a keyed queue, so that field also tells the two kinds of deliveries apart.
//!
//! A script can reach only one slot of a cluster. So a dead letter for a queue in another slot moves in separate steps,
//! and a crash between them duplicates it.

use std::sync::Arc;

use futures::future::join_all;
use redis::cluster_routing::Slot;
use redis::{Cmd, cmd};

use super::checks::Checks;
use super::group::Group;
use super::message::{self, GROUP_HEADER};
use super::queue::Queue;
use super::receiver::{Receiver, report_restored};
use super::scripts;
use super::shared_listener::SharedReads;
use super::token::Token;
use crate::codec::queue::missing;
use crate::drivers::redis::client::errors::{Reply, is_worth_repeating};
use crate::drivers::redis::client::listener::FALLBACK_POLL_INTERVAL;
use crate::drivers::redis::client::lua::milliseconds;
use crate::drivers::shared::retention::trimmer::Trimmer;
use crate::engine::{Action, Check, Credit, Driver, Fetch, Findings, RetryStore, SourceFacts};
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::source::{Capabilities, Destination, SourceOptions};

/// The number of deliveries that one script settles. The server does nothing else meanwhile.
const BATCH: usize = 1_000;

/// A delivery, and the action that settles it.
type Step = (Arc<Token>, Action);

pub(super) struct RedisDriver {
    queue: Queue,
    receiver: Receiver,
    /// The name of the dead-letter queue.
    dead_letters: String,
    /// The dead-letter queue, if the options name one.
    custom_dlq: Option<Queue>,
    checks: Checks,
    trimmer: Trimmer,
}

impl RedisDriver {
    pub(super) fn new(
        mut queue: Queue,
        dead_letters: Queue,
        options: &SourceOptions,
        reads: Arc<SharedReads>,
        checks: Checks,
        trimmer: Trimmer,
        in_cluster: bool,
    ) -> Self {
        let name = dead_letters.name.clone();
        let custom_dlq = options.dead_letter_queue.is_some().then_some(dead_letters);
        // The scripts can reach a custom dead-letter queue only in the same slot. Otherwise, `queue.dead_letters` keeps its
        // default, and `cross_slot_dead_letter` recognizes the case by that difference.
        if let Some(custom_dlq) = &custom_dlq
            && (!in_cluster || Slot::for_key(&custom_dlq.stream.key) == Slot::for_key(&queue.stream.key))
        {
            queue.dead_letters.clone_from(&custom_dlq.stream.key);
        }
        // Joining creates only a default dead-letter queue that will be used. That of an exclusive queue is created by
        // its first dead letter.
        let group = Group::new(custom_dlq.is_none() && !queue.is_owner && !options.discard_dead_letters);
        let receiver = Receiver::new(queue.clone(), group, reads);
        Self { receiver, trimmer, checks, queue, dead_letters: name, custom_dlq }
    }

    /// Settles in one script. All steps must be from a keyed queue, or all from a plain one.
    ///
    /// In a plain queue, the actions whose entry, group or dead-letter queue is gone get a second call. That one has
    /// copies of their messages, and follows a new join if something was missing.
    async fn settle_together(&self, steps: &[&Step]) -> Result<Vec<Result<()>>> {
        steps.iter().for_each(|(token, action)| token.begin(action));
        if is_keyed(steps) {
            return self.settle_keyed(steps).await;
        }
        let are_acks =
            steps.iter().all(|(token, action)| matches!(action, Action::Remove) && !token.is_retry);
        let mut results =
            if are_acks { self.ack(steps).await? } else { self.run_settle_script(steps, false).await? };
        let has = |result: &Result<()>, kind| result.as_ref().is_err_and(|error| error.kind() == kind);
        let is_open = |index: &usize| {
            has(&results[*index], ErrorKind::Stale) || has(&results[*index], ErrorKind::NotFound)
        };
        let open: Vec<_> = (0..results.len().min(steps.len())).filter(is_open).collect();
        if open.is_empty() {
            return Ok(results);
        }
        if results.iter().any(|result| has(result, ErrorKind::NotFound)) {
            self.receiver.group.join("settle", &self.queue).await?;
        }
        let again: Vec<_> = open.iter().map(|index| steps[*index]).collect();
        let repeated =
            self.run_settle_script(&again, true).await.unwrap_or_else(|error| vec![Err(error); again.len()]);
        for (index, result) in open.into_iter().zip(repeated) {
            results[index] = result;
        }
        Ok(results)
    }

    /// Settles deliveries of a keyed queue. If all are acks, offers them to the next fetch first.
    async fn settle_keyed(&self, steps: &[&Step]) -> Result<Vec<Result<()>>> {
        let acked_lease =
            |(token, action): &&Step| token.lease.clone().filter(|_| matches!(action, Action::Remove));
        if let Some(leases) = steps.iter().map(acked_lease).collect()
            && let Some(acked) = self.receiver.ack_with_fetch(leases).await
        {
            return Ok(acked?.into_iter().map(|is_acked| is_acked.ok_or_else(|| self.stale())).collect());
        }
        self.run_settle_script(steps, false).await
    }

    async fn ack(&self, steps: &[&Step]) -> Result<Vec<Result<()>>> {
        let mut script = self.queue.short_script(&scripts::ACK, &[]);
        for (token, _) in steps {
            script.arg(&token.entry);
        }
        // The reply is empty if all entries were pending.
        let acked: Vec<bool> = self.receiver.connections.queue().run("settle", &script).await?;
        let result = |index: usize| if acked.get(index) == Some(&false) { Err(self.stale()) } else { Ok(()) };
        Ok((0..steps.len()).map(result).collect())
    }

    /// Settles in one script call. `with_copies` also sends each delivered message, for entries that have been trimmed
    /// or dropped.
    async fn run_settle_script(&self, steps: &[&Step], with_copies: bool) -> Result<Vec<Result<()>>> {
        let mut script =
            self.queue.script(if is_keyed(steps) { &scripts::KEYED_SETTLE } else { &scripts::SETTLE });
        let mut written = Vec::with_capacity(steps.len());
        for step in steps {
            written.push(self.write(&mut script, step, with_copies).await);
        }
        let results: Vec<String> = self.receiver.connections.queue().run("settle", &script).await?;
        if let count @ 1.. = results.iter().filter(|result| *result == "2").count() {
            report_restored(&self.queue, count as u64);
        }
        // `settle.lua` defines these codes. 2 is a success for an entry that `XGROUP DELCONSUMER` had dropped.
        let mut results = results.iter().map(|result| match result.as_str() {
            "1" | "2" => Ok(()),
            "0" => Err(self.stale()),
            "-1" => Err(self.missing_dead_letter_queue()),
            reply => Err(self.queue.explain(Reply::new(reply).into_error("settle"))),
        });
        let result = |written: Result<()>| if written.is_ok() { results.next() } else { Some(written) };
        Ok(written.into_iter().map_while(result).collect())
    }

    /// Adds the arguments of one action for `settle.lua`. Adds none if it fails, so that the other actions can run.
    ///
    /// `changes` has the fields of the next entry, which replace those of the stored one. `copy` is sent only with
    /// `with_copy`, and stands in for an entry that is gone. A renewal stores it as a delayed message until the lease
    /// ends, so it counts one more unsettled delivery. Later actions find it there by its bytes, which must therefore be
    /// the same in each call.
    async fn write(&self, script: &mut Cmd, (token, action): &Step, with_copy: bool) -> Result<()> {
        let Token { entry, is_retry, message: held, .. } = &**token;
        // Lua copies and hashes each string that it sees, so a script does not get a body that it reads anyway.
        let omits_body =
            !with_copy && token.lease.is_none() && message::has_body_in_entry(held, &self.queue.body);
        let pack = |message: &Message, attempt, unsettled| -> Result<Vec<u8>> {
            let mut fields = message::copy(message, attempt, unsettled)?;
            fields.retain(|(name, _)| !(omits_body && name == b"body"));
            Ok(message::pack(entry, fields))
        };
        let copy = |lost| pack(held, held.attempt(), held.unsettled_deliveries().saturating_add(lost));
        let (name, delay, changes) = match action {
            Action::Remove => ("remove", 0, Vec::new()),
            Action::Extend => ("extend", 0, Vec::new()),
            Action::Requeue => match token.marked.lock().as_deref() {
                Some(marked) => ("requeue", 0, pack(marked, marked.attempt(), held.unsettled_deliveries())?),
                None => ("requeue", 0, if with_copy { copy(0)? } else { Vec::new() }),
            },
            Action::Retry { message, delay } => {
                ("retry", milliseconds(*delay), pack(&message.with_error_header(), message.attempt(), 0)?)
            }
            Action::DeadLetter(letter) => ("dead-letter", 0, pack(&self.with_group_header(letter), 1, 0)?),
        };
        let copy = if with_copy { copy(1)? } else { Vec::new() };
        self.queue.check_argument("settle", changes.len().max(copy.len())).await?;
        if let Some(lease) = &token.lease {
            script.arg(name).arg(&lease[..]).arg(delay).arg(changes);
            return Ok(());
        }
        script.arg(name).arg(is_retry).arg(entry).arg(delay).arg(changes).arg(copy);
        script.arg(with_copy && token.is_held(action));
        Ok(())
    }

    /// Adds the group to a dead letter whose queue other groups may share.
    fn with_group_header(&self, letter: &Message) -> Message {
        match self.custom_dlq.as_ref().is_some_and(|custom_dlq| custom_dlq.name != self.queue.name) {
            true => letter.clone().with_header(GROUP_HEADER, self.queue.group.as_str()),
            false => letter.clone(),
        }
    }

    /// Returns the dead letter and its queue, if that is in another slot of the cluster.
    fn cross_slot_dead_letter<'a>(
        &'a self,
        (token, action): &'a Step,
    ) -> Option<(&'a Arc<Token>, &'a Message, &'a Queue)> {
        let Action::DeadLetter(letter) = action else { return None };
        Some((
            token,
            letter,
            self.custom_dlq.as_ref().filter(|custom_dlq| custom_dlq.stream.key != self.queue.dead_letters)?,
        ))
    }

    /// Moves a dead letter in three steps: renews the lease, to check that the delivery has not ended, adds the dead letter,
    /// and then acks the original.
    async fn move_across_slots(&self, token: &Arc<Token>, letter: &Message, target: &Queue) -> Result<()> {
        self.settle_one(token, Action::Extend).await?;
        let fields = message::copy(&self.with_group_header(letter), 1, 0)?;
        let largest = fields.iter().map(|(_, value)| value.len()).max().unwrap_or(0);
        target.check_argument("dead-letter", largest).await?;
        let add = cmd("XADD")
            .arg(&target.stream.key)
            .arg("NOMKSTREAM")
            .arg("*")
            .arg(message::arguments(&fields))
            .take();
        let entry: Option<String> = target.run("dead-letter", &add).await?;
        entry.ok_or_else(|| self.missing_dead_letter_queue())?;
        self.settle_one(token, Action::Remove).await
    }

    async fn settle_one(&self, token: &Arc<Token>, action: Action) -> Result<()> {
        self.settle_together(&[&(Arc::clone(token), action)]).await?.into_iter().collect()
    }

    fn stale(&self) -> Error {
        self.queue.explain(Error::new(ErrorKind::Stale, "settle"))
    }

    fn missing_dead_letter_queue(&self) -> Error {
        missing("dead-letter", &self.dead_letters)
    }
}

fn is_keyed(steps: &[&Step]) -> bool {
    steps.first().is_some_and(|(token, _)| token.lease.is_some())
}

impl Driver for RedisDriver {
    type Token = Arc<Token>;

    fn queue_name(&self) -> &str {
        &self.queue.name
    }

    fn dead_letter_destination(&self, _: &Message) -> Destination {
        Destination::Queue(self.dead_letters.clone())
    }

    fn facts(&self) -> SourceFacts {
        let capabilities = Capabilities::new().with_lease(Some(self.queue.lease));
        SourceFacts {
            is_worth_repeating,
            poll_interval: FALLBACK_POLL_INTERVAL,
            needs_checks: true,
            retry_store: RetryStore::Message,
            keys: self.receiver.keys.get(),
            lost_connections: self.queue.connection.lost_connections(),
            ..SourceFacts::new("redis", capabilities)
        }
    }

    async fn fetch(&self, limits: Fetch) -> Result<Vec<(Message, Arc<Token>)>> {
        self.receiver.fetch(limits).await.inspect_err(|error| self.checks.note(error))
    }

    async fn prefetch(&self, credit: Credit) -> Result<()> {
        self.receiver.set_ordered(credit.limits.ordered);
        Ok(())
    }

    async fn settle(&self, batch: &[Step]) -> Result<Vec<Result<()>>> {
        let (mut same_slot, mut moves) = (Vec::with_capacity(batch.len()), Vec::new());
        for step in batch {
            match self.cross_slot_dead_letter(step) {
                Some((token, letter, target)) => moves.push(self.move_across_slots(token, letter, target)),
                None => same_slot.push(step),
            }
        }
        let mut settled = Vec::with_capacity(same_slot.len());
        // During a conversion, a source can hold deliveries of both kinds.
        let kinds = same_slot.chunk_by(|(one, _), (other, _)| one.lease.is_some() == other.lease.is_some());
        for part in Vec::from_iter(kinds.flat_map(|steps| steps.chunks(BATCH))) {
            settled.extend(self.settle_together(part).await.inspect_err(|error| self.checks.note(error))?);
        }
        // Restores the order of the batch.
        let (mut settled, mut moved) = (settled.into_iter(), join_all(moves).await.into_iter());
        let result =
            |step| if self.cross_slot_dead_letter(step).is_some() { moved.next() } else { settled.next() };
        let results: Vec<_> = batch.iter().map_while(result).collect();
        results.iter().filter_map(|result| result.as_ref().err()).for_each(|error| self.checks.note(error));
        if batch.iter().any(|(_, action)| matches!(action, Action::DeadLetter(_))) {
            self.trimmer.wake();
        }
        Ok(results)
    }

    async fn check(&self, request: Check) -> Result<Findings> {
        let findings =
            self.checks.check(request, &self.queue, self.custom_dlq.as_ref(), &self.receiver.group).await?;
        self.trimmer.wake();
        Ok(findings)
    }

    fn note_mark(&self, token: &Self::Token, marked: &Message) {
        *token.marked.lock() = Some(Box::new(marked.with_error_header()));
    }

    async fn wait(&self) {
        self.receiver.wait().await;
    }

    fn interrupt_fetch(&self) {
        self.receiver.interrupt();
    }

    async fn close(&self) -> Result<()> {
        self.trimmer.close().await;
        self.receiver.close();
        Ok(())
    }
}

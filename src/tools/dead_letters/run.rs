//! Runs a redrive or a purge.
//!
//! Usually, a [`Pass`] receives each dead letter from a source, the filter judges it, and a [`Mover`] settles it. If the
//! broker can change single dead letters, a selective run works in place instead: it finds their storage keys with a
//! scan, so that the others are not touched.
//!
//! On both paths, a copy is confirmed before its dead letter is deleted. So a crash can leave a duplicate, but loses
//! nothing.

use std::ops::ControlFlow;
use std::sync::Arc;

use futures::FutureExt;
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::task::unconstrained;

use super::location::Depth;
use super::pass::Pass;
use super::{Action, DeadLetters, Location, Summary, Verdict};
use crate::broker::backend::{Change, Hold, StorageKey};
use crate::error::{Chain, Error, ErrorKind, Escaped, Fix, Result};
use crate::message::Message;
use crate::precompiled::Precompiled;
use crate::source::expiry::is_expired_letter;
use crate::source::{DeadLetter, Delivery, MessageSource, Prefetch};
use crate::tools::pacer::Pacer;
use crate::tools::partial_failure::worse;

/// The limits for the dead letters whose action has started.
const MAX_CONCURRENT: usize = 256;
const MAX_CONCURRENT_BYTES: usize = 16 << 20;

/// The number of dead letters that one request deletes in place.
const DELETE_BATCH: usize = 1_000;

/// The limits for a redrive in place, which keeps its messages in memory until the scan has ended.
const MAX_COPIES: usize = 100;

const MAX_COPY_BYTES: usize = 64 << 20;

/// Carries out an action on the deliveries of `source`, which reads the dead-letter queue at `location`.
struct Mover<'a> {
    letters: &'a DeadLetters,
    location: &'a Location,
    source: &'a dyn MessageSource,
}

impl Mover<'_> {
    /// Deletes a dead letter, after its copy is confirmed if the action needs one.
    async fn carry_out(&self, action: Action, delivery: Delivery) -> Result<()> {
        let (Self { letters, location, source }, Delivery { message, receipt }) = (self, delivery);
        match action {
            Action::Redrive => letters.publish_copy(message).await?,
            Action::MoveToEnd => {
                letters.broker.republish(&location.queue, &location.options, message).await?
            }
            Action::Delete => {}
        }
        source.ack(receipt).await.map_err(|error| action.not_deleted(error))
    }
}

impl DeadLetters {
    /// Redrives or deletes the selected dead letters. Passes through at least `known` of them, which a plan has seen, even
    /// if the broker counts fewer.
    #[inline(never)]
    pub(super) fn run(&self, action: Action, known: u64) -> Precompiled<'_, Result<Summary>> {
        Box::pin(async move {
            self.check_choice(action)?;
            // Only a scan of the whole queue shows which dead letters are the newest, so make a plan, and run that.
            if self.is_newest_first && self.limit < usize::MAX {
                let mut plan = self.for_search().plan(action).await?;
                plan.letters.on_progress = Arc::clone(&self.on_progress);
                return plan.run().await;
            }
            let location = &self.find().await?;
            if let Some(summary) = Box::pin(self.run_in_place(action, location)).await? {
                return Ok(summary);
            }
            let mut depth = self.count_in(location).await?;
            depth.known = depth.known.max(known);
            if depth.known > 0 || depth.lags {
                self.broker.warn_of(self.caveats(action).await, &self.queue);
            }
            let source = &*self.broker.open_source(&location.queue, &location.options).await?;
            source.set_prefetch(Prefetch::default().with_ordered(action == Action::Redrive));
            let mover = Mover { letters: self, location, source };
            let (summary, result) = self.act_on_each(&mover, action, depth).await;
            // Release first, because `close` allows less time for the dead letters that a copy must replace.
            let released = source.release().await;
            let closed = released.and(source.close().await);
            worse(result, closed).map_err(|error| action.bulk_change().explain(error, summary.done))?;
            if summary.ended_early || summary.done == self.limit as u64 {
                return Ok(summary);
            }
            let concluded = self.conclude(location, depth, summary, summary.seen() - summary.done).await;
            concluded.map_err(|error| {
                error.with_context(action.bulk_change().participle, summary.done.to_string())
            })
        })
    }

    fn max_concurrent(&self, action: Action) -> usize {
        match action {
            Action::Redrive if self.broker.needs_serial_publishing(&self.queue) => 1,
            Action::Redrive => MAX_CONCURRENT.min(self.broker.max_unconfirmed(&self.queue)),
            Action::Delete | Action::MoveToEnd => MAX_CONCURRENT,
        }
    }

    /// Passes through the queue, and starts the action for each selected dead letter. After an error, completes the
    /// actions that have started.
    async fn act_on_each(&self, mover: &Mover<'_>, action: Action, depth: Depth) -> (Summary, Result<()>) {
        let (clock, selector) = (&*self.broker.clock(), self.selector(mover.location, Some(action)));
        let planned = self.filter.conditions.fingerprints.clone();
        let mut pass = Pass::new(mover.source, clock, depth, self.broker.live_facts(), planned);
        let mut pacer = Pacer::new(self.rate, clock.now());
        let (mut summary, mut selected, mut result) = (depth.summary(), 0, Ok(()));
        // The actions in progress and the size of their messages, including the moves to the end of the queue. Those count
        // neither for `selected` nor for `summary.done`, so the difference of these two is the selected ones in progress.
        let (mut acting, mut bytes) = (FuturesUnordered::new(), 0);
        let start = |action, delivery: Delivery, bytes: &mut usize| {
            let size = delivery.message.size();
            *bytes += size;
            // A forced yield of tokio would let later copies overtake this one.
            unconstrained(mover.carry_out(action, delivery))
                .map(move |result| (result.map(|()| action), size))
        };
        let judge = |message: &Message, summary: &mut Summary| {
            let verdict = selector.judge(message);
            summary.left_behind += u64::from(selector.leaves_behind(message, verdict));
            verdict
        };
        // `allowed` limits that difference. The first copy goes alone, because those that wait for a connection can lose
        // their order.
        let mut allowed = if action == Action::Redrive { 1 } else { MAX_CONCURRENT };
        // So does one that takes another route than the last, because only copies on the same route keep their order. It
        // waits here until the earlier ones are done.
        let (mut rerouted, mut had_own_key) = (None, false);
        loop {
            result = worse(result, pass.renew().await);
            if let Some(delivery) = rerouted.take_if(|_| acting.is_empty()) {
                allowed = 1;
                acting.push(start(action, delivery, &mut bytes));
            }
            while let Some(delivery) = pass.take_overdue() {
                acting.push(start(Action::MoveToEnd, delivery, &mut bytes));
            }
            // Once this is false, the loop only completes the actions that have started, and ends in the `else` branch.
            let goes_on =
                result.is_ok() && !summary.ended_early && !pass.is_complete() && selected < self.limit;
            let has_room = selected as u64 - summary.done < allowed as u64
                && rerouted.is_none()
                && acting.len() < MAX_CONCURRENT
                && bytes < MAX_CONCURRENT_BYTES;
            tokio::select! {
                biased;
                Some((done, size)) = acting.next() => {
                    bytes -= size;
                    if done.as_ref().is_ok_and(|done| *done == action) {
                        (summary.done, allowed) = (summary.done + 1, self.max_concurrent(action));
                    }
                    result = worse(result, done.map(drop));
                }
                () = self.stop.clone(), if goes_on => summary.ended_early = true,
                next = pacer.ready(clock).then(|()| pass.receive()), if goes_on && has_room => match next {
                    Ok(Some(delivery)) if pass.is_newcomer(&delivery.message) => {
                        let is_from_other_queue = selector.judge(&delivery.message) == Verdict::OtherQueue;
                        pass.skip(delivery, is_from_other_queue);
                    }
                    Ok(Some(delivery)) => match judge(&delivery.message, &mut summary) {
                        Verdict::Selected => {
                            selected += 1;
                            pacer.count(clock.now());
                            let has_own_key = action == Action::Redrive && delivery.message.has_own_key_in(&self.queue);
                            if std::mem::replace(&mut had_own_key, has_own_key) == has_own_key {
                                acting.push(start(action, pass.take(delivery), &mut bytes));
                            } else {
                                rerouted = Some(pass.take(delivery));
                            }
                        }
                        Verdict::Kept => summary.kept += u64::from(pass.keep(delivery)),
                        Verdict::Expired => summary.expired += u64::from(pass.keep(delivery)),
                        Verdict::Foreign => summary.foreign += u64::from(pass.keep(delivery)),
                        Verdict::OtherQueue => summary.foreign += u64::from(pass.keep_for_other_queue(delivery)),
                    },
                    Ok(None) => summary.ended_early = !pass.note_idle(),
                    Err(error) => result = Err(error),
                },
                else => break,
            }
            summary.total = summary.total.max(summary.seen());
            (self.on_progress)(&summary);
        }
        // A dead letter that has moved to the end can be judged twice.
        summary.left_behind = summary.left_behind.min(summary.foreign);
        (summary, worse(result, pass.finish().await))
    }

    /// Publishes a dead letter to its queue, without its record and with the edit.
    async fn publish_copy(&self, message: Message) -> Result<()> {
        let queue = &self.queue;
        // A queue with the name of the topic has never had this message.
        if message.headers().get(DeadLetter::TOPIC).is_some() {
            return Err(Error::new(ErrorKind::Unroutable, "redrive").with_message(format!(
                "dead letters from the topic \"{queue}\" (marked with the header `{}`) cannot be redriven; export \
                 or purge them instead",
                DeadLetter::TOPIC
            )));
        }
        let now = self.broker.clock().wall();
        // One that has expired during the run keeps its deadline, unless the program has asked for those.
        let may_be_late = self.includes_expired || self.filter.asks_for_expired(&message);
        let message = match may_be_late && is_expired_letter(&message, now) {
            true => message.without_deadline(),
            false => message.keeping_deadline(now),
        };
        let headers = DeadLetter::remove_from(message.headers());
        let mut copy = message.with_headers(headers).into_copy();
        if let Some(edit) = &self.edit {
            copy = edit.apply(copy.with_id_origin())?;
        }
        let copy = self.broker.carry_priority(copy, queue);
        self.broker.republish(queue, &self.options, copy).await.map_err(|error| match error.kind() {
            ErrorKind::Unroutable => error.with_fix(
                format!("dead letters cannot be redriven to \"{queue}\", because no queue has that name"),
                Fix::CreateQueue,
            ),
            _ => error,
        })
    }

    /// Purges or redrives dead letters by their storage keys. Returns `None` if the run needs a source. It has changed
    /// nothing then.
    async fn run_in_place(&self, action: Action, location: &Location) -> Result<Option<Summary>> {
        let is_selective = match action {
            // A run that takes all leaves no order to keep, and needs no memory for keys.
            Action::Delete => !self.filter.is_empty() || location.may_be_shared,
            _ => self.filter.conditions.ids.is_some(),
        };
        if !is_selective || !self.broker.live_facts().has_dead_letters_in_place {
            return Ok(None);
        }
        let Some((found, keys, copies)) = self.find_keys(action).await? else { return Ok(None) };
        if !copies.is_empty() {
            self.broker.warn_of(self.caveats(action).await, &self.queue);
        }
        let (view, clock) = (self.broker.view(&location.queue, &location.options)?, &*self.broker.clock());
        let (mut summary, mut copies) = (Summary { done: 0, ..found }, copies.into_iter());
        let mut pacer = Pacer::new(self.rate, clock.now());
        for batch in
            keys.chunks(if action == Action::Delete && self.rate.is_none() { DELETE_BATCH } else { 1 })
        {
            tokio::select! {
                biased;
                () = self.stop.clone() => break,
                () = pacer.ready(clock) => pacer.count(clock.now()),
            }
            // A redrive has one copy for each key, and batches of one key. A purge has no copies.
            let changed = match copies.next() {
                Some(message) => self.redrive_held(message, &batch[0], location).await.map(u64::from),
                None => {
                    self.broker
                        .call("delete messages", |backend| {
                            backend.tools().change(view, Change::Delete, batch)
                        })
                        .await
                }
            };
            summary.done += changed.map_err(|error| action.bulk_change().explain(error, summary.done))?;
            (self.on_progress)(&summary);
        }
        Ok(Some(Summary { ended_early: found.ended_early || summary.done < found.done, ..summary }))
    }

    /// Leases a dead letter in place, publishes its copy, and deletes it. Returns false if another run has taken it.
    async fn redrive_held(&self, message: Message, key: &StorageKey, location: &Location) -> Result<bool> {
        let view = self.broker.view(&location.queue, &location.options)?;
        let hold = |step| self.broker.call("redrive", move |backend| backend.tools().hold(view, step, key));
        if !hold(Hold::Take).await? {
            return Ok(false);
        }
        let Err(error) = self.publish_copy(message).await else {
            return hold(Hold::Delete)
                .await
                .map(|_| true)
                .map_err(|error| Action::Redrive.not_deleted(error));
        };
        if let Err(error) = hold(Hold::Release).await {
            tracing::warn!(
                target: "windlass::dead_letters", error = %Escaped(Chain(&error)),
                "a redrive failed, and windlass could not release the dead letter afterwards; it is still in the \
                 dead-letter queue, and you can redrive it again in a minute"
            );
        }
        Err(error)
    }

    /// Returns the storage keys of the selected dead letters, and for a redrive also their messages. Returns `None` if
    /// one cannot be changed in place, or if they exceed the limits.
    async fn find_keys(&self, action: Action) -> Result<Option<(Summary, Vec<StorageKey>, Vec<Message>)>> {
        let (mut keys, mut copies, mut bytes, mut is_possible) = (Vec::new(), Vec::new(), 0, true);
        let keep = |message: Message, key| {
            if action == Action::Redrive {
                bytes += message.size();
                copies.push(message.without_origin_header());
            }
            is_possible =
                !matches!(key, StorageKey::Fixed(_)) && copies.len() <= MAX_COPIES && bytes <= MAX_COPY_BYTES;
            keys.push(key);
            if is_possible { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        };
        let found = self.for_search().scan_for(Some(action), keep).boxed().await?;
        Ok(is_possible.then_some((found, keys, copies)))
    }
}

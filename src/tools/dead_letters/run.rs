//! Runs a redrive or a purge: a pass receives each dead letter, the filter judges it, and the action settles it.

use std::sync::Arc;

use futures::FutureExt;
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::task::unconstrained;

use super::action::{Action, Actor};
use super::filter::Verdict;
use super::pass::Pass;
use super::stock::Stock;
use super::{DeadLetters, Summary};
use crate::error::Result;
use crate::message::Message;
use crate::precompiled::Precompiled;
use crate::source::{Delivery, Prefetch};
use crate::tools::failure::worse;
use crate::tools::pacer::Pacer;

/// The limits for the dead letters whose action has started.
const MAX_CONCURRENT: usize = 256;
const MAX_BYTES: usize = 16 << 20;

impl DeadLetters {
    /// Passes through at least `known` dead letters, even if the broker counts fewer.
    #[inline(never)]
    pub(super) fn run(&self, action: Action, known: u64) -> Precompiled<'_, Result<Summary>> {
        Box::pin(async move {
            self.check_choice(action)?;
            if self.is_newest_first && self.limit < usize::MAX {
                let mut plan = self.for_search().plan(action).await?;
                plan.letters.on_progress = Arc::clone(&self.on_progress);
                return plan.run().await;
            }
            let location = &self.find().await?;
            if let Some(summary) = Box::pin(self.run_in_place(action, location)).await? {
                return Ok(summary);
            }
            let mut stock = self.count_in(location).await?;
            stock.known = stock.known.max(known);
            if stock.known > 0 || stock.lags {
                self.broker.warn_of(self.caveats(action).await, &self.queue);
            }
            let source = &*self.broker.open_source(&location.queue, &location.options).await?;
            source.set_prefetch(Prefetch::default().with_ordered(action == Action::Redrive));
            let actor = Actor { letters: self, location, source };
            let (summary, result) = self.act_on_each(&actor, action, stock).await;
            // Closing has less time for the letters that a copy must replace.
            let released = source.release().await;
            let closed = released.and(source.close().await);
            worse(result, closed).map_err(|error| action.attempt().explain(error, summary.done))?;
            if summary.ended_early || summary.done == self.limit as u64 {
                return Ok(summary);
            }
            let concluded = self.conclude(location, stock, summary, summary.seen() - summary.done).await;
            concluded
                .map_err(|error| error.with_context(action.attempt().participle, summary.done.to_string()))
        })
    }

    fn max_concurrent(&self, action: Action) -> usize {
        match action {
            Action::Redrive if self.broker.needs_serial_publishing(&self.queue) => 1,
            Action::Redrive => MAX_CONCURRENT.min(self.broker.max_unconfirmed(&self.queue)),
            Action::Delete | Action::MoveToEnd => MAX_CONCURRENT,
        }
    }

    /// After an error, completes the actions that have started.
    async fn act_on_each(&self, actor: &Actor<'_>, action: Action, stock: Stock) -> (Summary, Result<()>) {
        let (clock, selector) = (&*self.broker.clock(), self.selector(actor.location, Some(action)));
        let planned = self.filter.conditions.fingerprints.clone();
        let mut pass = Pass::new(actor.source, clock, stock, self.broker.live_facts(), planned);
        let mut pacer = Pacer::new(self.rate, clock.now());
        let (mut summary, mut selected, mut result) = (stock.summary(), 0, Ok(()));
        let (mut acting, mut bytes) = (FuturesUnordered::new(), 0);
        let start = |action, delivery: Delivery, bytes: &mut usize| {
            let size = delivery.message.size();
            *bytes += size;
            // A forced yield of tokio would let later copies overtake this one.
            unconstrained(actor.carry_out(action, delivery))
                .map(move |result| (result.map(|()| action), size))
        };
        let judge = |message: &Message, summary: &mut Summary| {
            let verdict = selector.judge(message);
            summary.left_behind += u64::from(selector.leaves_behind(message, verdict));
            verdict
        };
        // The first copy goes alone, because those that wait for a connection can lose their order.
        let mut allowed = if action == Action::Redrive { 1 } else { MAX_CONCURRENT };
        // So does one that takes another way than the last. It waits here until the earlier ones are done.
        let (mut turning, mut had_own_key) = (None, false);
        loop {
            result = worse(result, pass.renew().await);
            if let Some(delivery) = turning.take_if(|_| acting.is_empty()) {
                allowed = 1;
                acting.push(start(action, delivery, &mut bytes));
            }
            while let Some(delivery) = pass.take_overdue() {
                acting.push(start(Action::MoveToEnd, delivery, &mut bytes));
            }
            let goes_on =
                result.is_ok() && !summary.ended_early && !pass.is_complete() && selected < self.limit;
            let has_room = selected as u64 - summary.done < allowed as u64
                && turning.is_none()
                && acting.len() < MAX_CONCURRENT
                && bytes < MAX_BYTES;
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
                        let is_neighbour = selector.judge(&delivery.message) == Verdict::Neighbour;
                        pass.skip(delivery, is_neighbour);
                    }
                    Ok(Some(delivery)) => match judge(&delivery.message, &mut summary) {
                        Verdict::Selected => {
                            selected += 1;
                            pacer.count(clock.now());
                            let has_own_key = action == Action::Redrive && delivery.message.has_own_key_in(&self.queue);
                            if std::mem::replace(&mut had_own_key, has_own_key) == has_own_key {
                                acting.push(start(action, pass.take(delivery), &mut bytes));
                            } else {
                                turning = Some(pass.take(delivery));
                            }
                        }
                        Verdict::Kept => summary.kept += u64::from(pass.keep(delivery)),
                        Verdict::Expired => summary.expired += u64::from(pass.keep(delivery)),
                        Verdict::Foreign => summary.foreign += u64::from(pass.keep(delivery)),
                        Verdict::Neighbour => summary.foreign += u64::from(pass.keep_neighbour(delivery)),
                    },
                    Ok(None) => summary.ended_early = !pass.run_dry(),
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
}

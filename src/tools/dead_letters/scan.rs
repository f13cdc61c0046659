//! The commands that only read dead letters: `list`, `scan` and `breakdown`. A plan and a run in place also find theirs
//! here.
//!
//! They browse through the backend, and leave each dead letter in its queue. The count at the start keeps a scan from
//! following new dead letters forever.

use std::collections::BTreeMap;
use std::future::pending;
use std::ops::ControlFlow;
use std::time::SystemTime;

use futures::FutureExt;

use super::breakdown::{Breakdown, Tally};
use super::location::Depth;
use super::{Action, DeadLetters, Location, Summary, Verdict};
use crate::broker::backend::{Count, Part, Reach, StorageKey, Visitor};
use crate::error::{ErrorKind, Result};
use crate::message::Message;
use crate::precompiled::Precompiled;
use crate::source::DeadLetter;
use crate::tools::conditions::time_of_death;

/// A scan ends early after twice the counted dead letters, and this many more.
const UNCOUNTED: u64 = 10_000;

/// If a count lags, the queue has no order either. A scan then ends after this many new dead letters in a row.
const NEW_IN_A_ROW: u32 = 100;

/// The size of the dead letters at which a sample is full.
const SAMPLE_BYTES: usize = 64 << 20;

impl<F> DeadLetters<F> {
    /// Returns the selected dead letters, and leaves them in the queue. [`DeadLetter::of`](crate::source::DeadLetter::of)
    /// returns the reason of each.
    ///
    /// If there may be many, set a [limit](Self::limit), or use [`scan`](Self::scan).
    ///
    /// # Errors
    ///
    /// The errors of [`Broker::browse`](crate::Broker::browse).
    pub async fn list(&self) -> Result<Vec<Message>> {
        self.plain().list_boxed().await
    }

    /// Passes each selected dead letter to `visit`, until that breaks, and leaves them in the queue. Reads them page by
    /// page.
    ///
    /// In the result, [`done`](Summary::done) is the number of calls.
    ///
    /// # Errors
    ///
    /// The errors of [`Broker::browse`](crate::Broker::browse).
    pub async fn scan(&self, mut visit: impl FnMut(Message) -> ControlFlow<()> + Send) -> Result<Summary> {
        self.plain().scan_boxed(&mut visit).await
    }

    /// Counts the selected dead letters by their cause and their last error.
    ///
    /// # Errors
    ///
    /// The errors of [`Broker::browse`](crate::Broker::browse).
    pub async fn breakdown(&self) -> Result<Breakdown> {
        self.plain().breakdown_boxed().await
    }
}

impl DeadLetters {
    #[inline(never)]
    fn list_boxed(&self) -> Precompiled<'_, Result<Vec<Message>>> {
        Box::pin(async move {
            let (quiet, mut messages) = (self.clone().until(pending()).on_progress(|_| {}), Vec::new());
            let keep = |message, _| {
                messages.push(message);
                ControlFlow::Continue(())
            };
            quiet.browse(&self.find().await?, None, None, keep).await?;
            Ok(messages)
        })
    }

    #[inline(never)]
    fn scan_boxed<'a>(
        &'a self,
        visit: &'a mut (dyn FnMut(Message) -> ControlFlow<()> + Send),
    ) -> Precompiled<'a, Result<Summary>> {
        Box::pin(self.scan_for(None, |message, _| visit(message)))
    }

    #[inline(never)]
    fn breakdown_boxed(&self) -> Precompiled<'_, Result<Breakdown>> {
        Box::pin(async move {
            let mut tally = Tally::default();
            let count = |message| {
                tally.add(&message);
                ControlFlow::Continue(())
            };
            let summary = self.scan(count).await?;
            Ok(tally.finish(summary))
        })
    }

    /// Visits the dead letters that `action` would take.
    pub(super) async fn scan_for(
        &self,
        action: Option<Action>,
        visit: impl FnMut(Message, StorageKey) -> ControlFlow<()> + Send,
    ) -> Result<Summary> {
        let location = &self.find().await?;
        let total = match self.count_in(location).await {
            // A user may be allowed to read, and not to count.
            Err(error) if error.kind() == ErrorKind::Refused => None,
            total => Some(total?),
        };
        self.browse(location, total, action, visit).await
    }

    /// Visits the selected dead letters, newest first if that is set. `counted` is `None` if the queue was not counted.
    async fn browse(
        &self,
        location: &Location,
        counted: Option<Depth>,
        action: Option<Action>,
        mut visit: impl FnMut(Message, StorageKey) -> ControlFlow<()> + Send,
    ) -> Result<Summary> {
        if !self.is_newest_first {
            return self.browse_in_order(location, counted, action, &mut visit).await;
        }
        let mut newest = ByAge::newest(self.limit);
        let mut keep = |message: Message, key| {
            newest.add(&message, (message.clone(), key));
            ControlFlow::Continue(())
        };
        let all =
            self.clone().limit(usize::MAX).browse_in_order(location, counted, action, &mut keep).await?;
        let mut done = 0;
        for (message, key) in newest.finish() {
            done += 1;
            if visit(message, key).is_break() {
                break;
            }
        }
        Ok(Summary { done, kept: all.kept + all.done - done, ..all })
    }

    /// Visits the selected dead letters in the order in which the broker shows them.
    async fn browse_in_order(
        &self,
        location: &Location,
        counted: Option<Depth>,
        action: Option<Action>,
        visit: &mut (dyn FnMut(Message, StorageKey) -> ControlFlow<()> + Send),
    ) -> Result<Summary> {
        let depth = counted.unwrap_or_default();
        let total = depth.known;
        let selector = self.selector(location, action);
        let mut summary = depth.summary();
        let mut new_in_a_row = 0;
        // True once the limit is reached or `visit` has stopped. Unlike the other early ends, that leaves nothing undone.
        let mut is_satisfied = self.limit == 0;
        let mut bytes = 0_usize;
        let mut has_given_up = false;
        let mut judge = |message: Message, key| {
            // A count can lag, so it is not the end by itself. But a scan must not follow new dead letters for ever.
            if counted.is_some() && summary.seen() >= total {
                let is_new = time_of_death(&message).is_some_and(|at| at > selector.now);
                // It may have overtaken older ones. The driver knows how far those can be.
                if is_new && self.broker.live_facts().sorts_by_priority {
                    return ControlFlow::Continue(());
                }
                new_in_a_row = if is_new { new_in_a_row + 1 } else { 0 };
                if depth.lags && (1..NEW_IN_A_ROW).contains(&new_in_a_row) {
                    return ControlFlow::Continue(());
                }
                // A new dead letter shows that the old ones have all been seen. If the scan ends at an old one instead, it
                // is incomplete, and the total includes that one.
                if is_new || summary.seen() >= total.saturating_mul(2).saturating_add(UNCOUNTED) {
                    summary.ended_early = !is_new;
                    summary.total += u64::from(!is_new);
                    return ControlFlow::Break(());
                }
            }
            bytes = bytes.saturating_add(message.size());
            let verdict = selector.judge(&message);
            summary.left_behind += u64::from(selector.leaves_behind(&message, verdict));
            match verdict {
                Verdict::Selected => {
                    summary.done += 1;
                    is_satisfied = visit(message, key).is_break() || summary.done == self.limit as u64;
                }
                Verdict::Kept => summary.kept += 1,
                Verdict::Expired => summary.expired += 1,
                Verdict::Foreign | Verdict::OtherQueue => summary.foreign += 1,
            }
            summary.total = summary.total.max(summary.seen());
            (self.on_progress)(&summary);
            if self.sample.is_some_and(|count| summary.seen() >= count as u64 || bytes >= SAMPLE_BYTES) {
                summary.is_sample = summary.seen() < total;
                // Only an exact count shows that the sample was the whole queue.
                if !summary.is_sample && (counted.is_none() || depth.lags) {
                    summary.is_sample = true;
                    summary.counted = Count::Unknown;
                }
            }
            summary.ended_early =
                !is_satisfied && (summary.is_sample || self.stop.clone().now_or_never().is_some());
            if is_satisfied || summary.ended_early {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        };
        // Reading has side effects on some brokers, so it takes no more messages than it may need.
        let selects_all =
            self.filter.is_empty() && !location.may_be_shared && action != Some(Action::Redrive);
        let limit = if selects_all || self.limit == 0 { self.limit } else { usize::MAX };
        let visitor = Visitor::new(
            Part::Ready,
            Reach::Browsed,
            limit.min(self.sample.unwrap_or(usize::MAX)),
            &mut judge,
        )
        .reporting_to(&mut has_given_up);
        let view = self.broker.view(&location.queue, &location.options)?;
        self.broker.call("browse", |backend| backend.scan(view, visitor)).await?;
        if is_satisfied || summary.ended_early {
            return Ok(summary);
        }
        if has_given_up {
            return Ok(Summary { ended_early: true, counted: Count::Unknown, ..summary });
        }
        self.conclude(location, depth, summary, summary.seen()).await
    }
}

/// Keeps a value for each of the `limit` newest dead letters of a scan, which can have any order. Their times have whole
/// seconds, so their order in the scan breaks ties.
struct ByAge<T> {
    kept: BTreeMap<(Option<SystemTime>, u64), T>,
    seen: u64,
    limit: usize,
}

impl<T> ByAge<T> {
    fn newest(limit: usize) -> Self {
        Self { kept: BTreeMap::new(), seen: 0, limit }
    }

    fn add(&mut self, message: &Message, value: T) {
        self.seen += 1;
        self.kept.insert((DeadLetter::of(message).map(|letter| letter.at), self.seen), value);
        if self.kept.len() > self.limit {
            self.kept.pop_first();
        }
    }

    fn finish(self) -> impl Iterator<Item = T> {
        self.kept.into_values().rev()
    }
}

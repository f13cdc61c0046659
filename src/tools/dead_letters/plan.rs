//! Finds out what a redrive or a purge would do, before it does so.
//!
//! A plan scans the queue, and keeps the fingerprints of the matches. Its run is an ordinary one with those as a further
//! filter, so it never takes a dead letter that the user has not confirmed.

use std::collections::HashSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use super::breakdown::{Breakdown, Tally};
use super::{Action, DeadLetters, Summary};
use crate::error::Result;
use crate::error::text::age;
use crate::message::Message;
use crate::precompiled::Precompiled;
use crate::source::expiry::is_expired_letter;
use crate::tools::conditions::{Scope, fingerprint, time_of_death};

/// A redrive or a purge that has found its dead letters, and has changed nothing yet.
///
/// ```
/// # async fn purge(broker: &windlass::Broker, ask: impl Fn(String) -> bool) -> windlass::Result<()> {
/// use windlass::dead_letters::DeadLetters;
///
/// let plan = DeadLetters::new(broker, "orders").cause("terminal").plan_purge().await?;
/// if ask(format!("Delete {} dead letters?", plan.breakdown().summary.done)) {
///     plan.run().await?;
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "a plan changes nothing until it runs"]
pub struct Plan {
    /// Selects only the dead letters that were found.
    pub(super) letters: DeadLetters,
    action: Action,
    breakdown: Breakdown,
    caveats: Vec<String>,
    scope: Scope,
}

impl<F> DeadLetters<F> {
    /// Finds the dead letters that [`redrive`](Self::redrive) would take.
    ///
    /// # Errors
    ///
    /// The errors of [`scan`](Self::scan). `Invalid` if the [edit](Self::edit) would replace JSON with something else,
    /// or has neither a filter nor [`all`](Self::all).
    pub async fn plan_redrive(&self) -> Result<Plan> {
        self.plain().plan(Action::Redrive).await
    }

    /// Finds the dead letters that [`purge`](Self::purge) would take.
    ///
    /// # Errors
    ///
    /// The errors of [`scan`](Self::scan). `Invalid` without a filter or [`all`](Self::all).
    pub async fn plan_purge(&self) -> Result<Plan> {
        self.plain().plan(Action::Delete).await
    }
}

impl DeadLetters {
    #[inline(never)]
    pub(crate) fn plan(&self, action: Action) -> Precompiled<'_, Result<Plan>> {
        Box::pin(async move {
            self.check_choice(action)?;
            let now = self.broker.clock().wall();
            let mut letters = Self { now: Some(now), ..self.clone() };
            let mut scope = Scope { filters: self.filter.describe(), ..Scope::default() };
            let (mut tally, mut found) = (Tally::default(), HashSet::new());
            let (edit, mut decompresses, mut edited) =
                (self.edit.as_ref().filter(|_| action == Action::Redrive), false, Ok(()));
            let (mut of_priority, mut expired) = (None, 0_u64);
            let note = |message: Message, _| {
                if action == Action::Redrive && of_priority.is_none() {
                    of_priority = self.broker.priority_caveat(&message);
                }
                expired += u64::from(action == Action::Redrive && is_expired_letter(&message, now));
                tally.add(&message);
                scope.note(&message, || {
                    let time = now.duration_since(time_of_death(&message)?).unwrap_or_default();
                    Some(format!("dead-lettered {} ago", age(time)))
                });
                found.insert(fingerprint(&message));
                if let Some(edit) = edit {
                    decompresses |= edit.decompresses(&message);
                    edited = edit.apply(message).map(drop);
                }
                if edited.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            };
            let summary = letters.scan_for(Some(action), note).await?;
            edited?;
            // The fingerprints already select the newest ones. With `is_newest_first`, the run would make another plan.
            (letters.filter.conditions.fingerprints, letters.is_newest_first) =
                (Some(Arc::new(found)), false);
            let letters = letters.limit(summary.done.try_into().unwrap_or(usize::MAX));
            let mut caveats = self.caveats(action).await;
            caveats.extend(of_priority);
            caveats.extend((expired > 0).then(|| {
                format!(
                    "{expired} of the selected dead letters had expired, and will be handled all the same"
                )
            }));
            caveats.extend(decompresses.then(|| {
                "the edited message will be redriven uncompressed, although \
                the original was compressed"
                    .into()
            }));
            Ok(Plan { letters, action, breakdown: tally.finish(summary), caveats, scope })
        })
    }
}

impl Plan {
    /// Returns the groups of the dead letters that the plan takes, and the expected summary of its run.
    pub fn breakdown(&self) -> &Breakdown {
        &self.breakdown
    }

    /// Returns the [caveats](crate::Broker::caveats) of the run, and the limits of the queue that can remove its
    /// copies, such as a TTL.
    pub fn caveats(&self) -> Vec<String> {
        self.caveats.clone()
    }

    /// Returns the filters and the first dead letters, for a confirmation.
    #[doc(hidden)]
    pub fn scope(&self) -> &Scope {
        &self.scope
    }

    /// Changes the [rate](DeadLetters::rate) of the run.
    #[cfg(feature = "dashboard")]
    pub(crate) fn rate(self, per_second: u32) -> Self {
        Self { letters: self.letters.rate(per_second), ..self }
    }

    /// Redrives or purges the dead letters that the plan has found. Those that have arrived since then stay.
    ///
    /// # Errors
    ///
    /// The errors of [`DeadLetters::redrive`] or [`DeadLetters::purge`].
    pub async fn run(self) -> Result<Summary> {
        let planned = self.breakdown.summary;
        let summary = self.letters.run(self.action, planned.seen()).await?;
        // A complete run ends at its last match, so only the plan has seen the dead letters behind that.
        let ended_early = summary.ended_early || planned.ended_early;
        Ok(if summary.done == planned.done {
            planned
        } else {
            // The run counts all that the plan has not selected as kept, also the expired ones.
            let expired = planned.expired.min(summary.kept);
            let kept = summary.kept - expired;
            Summary { ended_early, kept, expired, left_behind: planned.left_behind, ..summary }
        })
    }
}

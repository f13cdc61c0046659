//! Purges or redrives some dead letters by their keys, so that the others are not touched.

use std::ops::ControlFlow;

use futures::FutureExt;

use super::action::Action;
use super::{DeadLetters, Location, Summary};
use crate::broker::backend::{Change, Hold, StorageKey};
use crate::error::{Chain, Escaped, Result};
use crate::message::Message;
use crate::tools::pacer::Pacer;

/// The number of dead letters that one request deletes.
const BATCH: usize = 1_000;

/// The limits for the dead letters of a redrive, which are held until the scan has ended.
const MAX_COPIES: usize = 100;
const MAX_BYTES: usize = 64 << 20;

impl DeadLetters {
    /// Returns `None` if the run needs a source. It has changed nothing then.
    pub(super) async fn run_in_place(&self, action: Action, location: &Location) -> Result<Option<Summary>> {
        let is_worth_it = match action {
            // A run that takes all leaves no order to keep, and needs no memory for keys.
            Action::Delete => !self.filter.is_empty() || location.may_be_shared,
            _ => self.filter.conditions.ids.is_some(),
        };
        if !is_worth_it || !self.broker.live_facts().has_dead_letters_in_place {
            return Ok(None);
        }
        let Some((found, keys, copies)) = self.find_keys(action).await? else { return Ok(None) };
        if !copies.is_empty() {
            self.broker.warn_of(self.caveats(action).await, &self.queue);
        }
        let (view, clock) = (self.broker.view(&location.queue, &location.options)?, &*self.broker.clock());
        let (mut summary, mut copies) = (Summary { done: 0, ..found }, copies.into_iter());
        let mut pacer = Pacer::new(self.rate, clock.now());
        for batch in keys.chunks(if action == Action::Delete && self.rate.is_none() { BATCH } else { 1 }) {
            tokio::select! {
                biased;
                () = self.stop.clone() => break,
                () = pacer.ready(clock) => pacer.count(clock.now()),
            }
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
            summary.done += changed.map_err(|error| action.attempt().explain(error, summary.done))?;
            (self.on_progress)(&summary);
        }
        Ok(Some(Summary { ended_early: found.ended_early || summary.done < found.done, ..summary }))
    }

    /// Returns false if another run has taken the dead letter.
    async fn redrive_held(&self, message: Message, key: &StorageKey, location: &Location) -> Result<bool> {
        let view = self.broker.view(&location.queue, &location.options)?;
        let hold = |step| self.broker.call("redrive", move |backend| backend.tools().hold(view, step, key));
        if !hold(Hold::Take).await? {
            return Ok(false);
        }
        let Err(error) = self.send_again(message).await else {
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

    /// Returns the keys of the selected dead letters, and for a redrive also their messages.
    async fn find_keys(&self, action: Action) -> Result<Option<(Summary, Vec<StorageKey>, Vec<Message>)>> {
        let (mut keys, mut copies, mut bytes, mut is_possible) = (Vec::new(), Vec::new(), 0, true);
        let keep = |message: Message, key| {
            if action == Action::Redrive {
                bytes += message.size();
                copies.push(message.without_origin_header());
            }
            is_possible =
                !matches!(key, StorageKey::Fixed(_)) && copies.len() <= MAX_COPIES && bytes <= MAX_BYTES;
            keys.push(key);
            if is_possible { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        };
        let found = self.for_search().scan_for(Some(action), keep).boxed().await?;
        Ok(is_possible.then_some((found, keys, copies)))
    }
}

//! Lets a driver look at its broker again, because permissions, settings and leaders change while a source is open.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::driver::{CALL_LIMIT, Driver};
use super::looks::{Findings, Look};
use super::recovery::{Call, is_unreachable};
use super::shared::{LOG, Locked, Shared};
use crate::clock::within;
use crate::error::{Chain, ErrorKind, Escaped, Result};
use crate::source::{Blockage, Prefetch};

const OPERATION: &str = "check queue";

impl<D: Driver> Shared<D> {
    /// Looks while the source opens.
    pub(super) async fn look_first(self: &Arc<Self>) -> Result<()> {
        let facts = self.driver.facts();
        if !facts.looks {
            return Ok(());
        }
        self.with(|state| state.looks.begin(facts.lost_connections));
        let findings = self.driver.look(Look { operation: "open", is_first: true }).await?;
        self.with(|state| {
            self.follow_lease(state);
            self.adopt(state, findings);
        });
        Ok(())
    }

    /// Starts the look that is due.
    pub(super) fn start_look(self: &Arc<Self>, state: &mut Locked<'_, D>) {
        let facts = self.driver.facts();
        if facts.looks {
            state.looks.begin(facts.lost_connections);
            state.spawn(Arc::clone(self).look());
        }
    }

    async fn look(self: Arc<Self>) {
        let look = self.call(OPERATION, || self.driver.look(Look { operation: OPERATION, is_first: false }));
        let look = self.closing.run_until_cancelled(within(&*self.clock, CALL_LIMIT, look));
        let Some(found) = look.await else { return };
        self.with(|state| {
            state.looks.end(self.clock.now());
            self.follow_lease(state);
            match found.unwrap_or_else(|| Err(self.error(ErrorKind::Timeout, OPERATION))) {
                Ok(findings) => self.adopt(state, findings),
                // The next fetch reports that, unless the broker is back by then.
                Err(error) if is_unreachable(&error) => {
                    let (queue, error) = (self.driver.queue_name(), Chain(&error));
                    tracing::debug!(target: LOG, queue, error = %Escaped(&error), "cannot check the queue");
                    state.looks.lose();
                    self.interrupt.notify_waiters();
                }
                Err(error) => {
                    self.record(state, Call::Look, &error);
                    self.set_blockage(Some(Chain(&error).to_string()));
                }
            }
            self.warn_if_blockage_is_hidden(state);
            self.plan_look(state);
        });
    }

    /// Notifies consumers if a blockage begins or ends.
    pub(super) fn set_blockage(&self, cause: Option<String>) {
        self.blockage.send_if_modified(|blockage| {
            let since = blockage.take().map(|earlier| earlier.since);
            *blockage =
                cause.map(|cause| Blockage { cause, since: since.unwrap_or_else(|| self.clock.now()) });
            since.is_some() != blockage.is_some()
        });
    }

    /// Warns once if the source is blocked, and a wrapper may hide that from its consumer.
    pub(super) fn warn_if_blockage_is_hidden(&self, state: &Locked<'_, D>) {
        // Each consumer sets limits. If it can find the engine, it also subscribes, and a stream watches crashes.
        let is_hidden = state.budget.limits != Prefetch::default()
            && self.blockage.receiver_count() == 0
            && !state.crashes.is_wanted;
        if is_hidden
            && self.blockage.borrow().is_some()
            && !self.wrapper.has_hidden_blockage.swap(true, Relaxed)
        {
            tracing::warn!(
                target: LOG, queue = self.driver.queue_name(),
                "the consumer is stalled (see the previous warning), but its status does not show this, probably \
                 because a source wrapper does not implement `MessageSource::inner_source`; implement that \
                 method"
            );
        }
    }

    fn adopt(&self, state: &mut Locked<'_, D>, mut findings: Findings) {
        self.set_blockage(findings.blockage.take());
        state.looks.end(self.clock.now());
        state.looks.schedule(&findings);
        state.recovery.succeed(Call::Look);
        state.pace.set_horizon(self.driver.facts().prefetch_time);
        let (queue, (new, ended)) = (self.driver.queue_name(), state.looks.compare(findings));
        for text in new {
            tracing::warn!(target: LOG, queue, "{}", Escaped(&text));
        }
        for subject in ended {
            tracing::info!(target: LOG, queue, subject, "an earlier warning no longer applies");
        }
    }
}

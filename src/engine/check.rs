//! Lets a driver look at its broker again, because permissions, settings and leaders change while a source is open.

use std::sync::Arc;

use super::checks::{Check, Findings};
use super::driver::{CALL_LIMIT, Driver};
use super::recovery::{Call, is_unreachable};
use super::shared::{LOG, Locked, Shared};
use crate::clock::within;
use crate::error::{Chain, ErrorKind, Escaped, Result};
use crate::source::{Blockage, SourceState};

const OPERATION: &str = "check queue";

impl<D: Driver> Shared<D> {
    /// Looks while the source opens.
    pub(super) async fn check_first(self: &Arc<Self>) -> Result<()> {
        let facts = self.driver.facts();
        if !facts.needs_checks {
            return Ok(());
        }
        self.with(|state| state.checks.begin(facts.lost_connections));
        let findings = self.driver.check(Check { operation: "open", is_first: true }).await?;
        self.with(|state| {
            self.follow_lease(state);
            self.adopt(state, findings);
        });
        Ok(())
    }

    /// Starts the look that is due.
    pub(super) fn start_check(self: &Arc<Self>, state: &mut Locked<'_, D>) {
        let facts = self.driver.facts();
        if facts.needs_checks {
            state.checks.begin(facts.lost_connections);
            state.spawn(Arc::clone(self).check());
        }
    }

    async fn check(self: Arc<Self>) {
        let check =
            self.call(OPERATION, || self.driver.check(Check { operation: OPERATION, is_first: false }));
        let check = self.closing.run_until_cancelled(within(&*self.clock, CALL_LIMIT, check));
        let Some(found) = check.await else { return };
        self.with(|state| {
            state.checks.end(self.clock.now());
            self.follow_lease(state);
            match found.unwrap_or_else(|| Err(self.error(ErrorKind::Timeout, OPERATION))) {
                Ok(findings) => self.adopt(state, findings),
                // The next fetch reports that, unless the broker is back by then.
                Err(error) if is_unreachable(&error) => {
                    let (queue, error) = (self.driver.queue_name(), Chain(&error));
                    tracing::debug!(target: LOG, queue, error = %Escaped(&error), "cannot check the queue");
                    state.checks.lose();
                    self.interrupt.notify_waiters();
                }
                Err(error) => {
                    self.record(state, Call::Check, &error);
                    self.set_blockage(Some(Chain(&error).to_string()));
                }
            }
            self.plan_check(state);
        });
    }

    /// Notifies consumers if a blockage begins or ends.
    pub(super) fn set_blockage(&self, cause: Option<String>) {
        self.watched.send_if_modified(|SourceState { blockage, .. }| {
            let since = blockage.take().map(|earlier| earlier.since);
            *blockage =
                cause.map(|cause| Blockage { cause, since: since.unwrap_or_else(|| self.clock.now()) });
            since.is_some() != blockage.is_some()
        });
    }

    fn adopt(&self, state: &mut Locked<'_, D>, mut findings: Findings) {
        self.set_blockage(findings.blockage.take());
        state.checks.end(self.clock.now());
        state.checks.schedule(&findings);
        state.recovery.succeed(Call::Check);
        self.publish(state);
        state.pace.set_horizon(self.driver.facts().prefetch_time);
        let (queue, (new, ended)) = (self.driver.queue_name(), state.checks.compare(findings));
        for text in new {
            tracing::warn!(target: LOG, queue, "{}", Escaped(&text));
        }
        for subject in ended {
            tracing::info!(target: LOG, queue, subject, "an earlier warning no longer applies");
        }
    }
}

//! Checks an open source again, with commands that a healthy queue does not refuse.
//!
//! The type and the arguments of a queue change only if it is replaced. AMQP never shows policies, and shows a changed
//! permission only when a command is refused.

use std::time::Duration;

use super::{Access, RabbitDriver, Setup};
use crate::clock::{Clock, SystemClock, within};
use crate::codec::queue::dead_letter_queue;
use crate::drivers::rabbitmq::LOG;
use crate::drivers::rabbitmq::connect::count::count_of;
use crate::drivers::rabbitmq::connect::errors::lacks_permission;
use crate::drivers::rabbitmq::consume::subscription::Subscription;
use crate::drivers::rabbitmq::inspect::checks::{hazards_of, inspect_again};
use crate::drivers::rabbitmq::inspect::profile::{Kind, Profile};
use crate::drivers::rabbitmq::rules::declaration::{DeadLetterTarget, missing_target_warning};
use crate::engine::{Check, Findings};
use crate::error::{Chain, Error, ErrorKind, Result};

/// The timeout for an inspection. The engine starts another fetch after 10 s.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(9);

/// The time for which a fault must last. It leaves room for the election of a leader.
const FAULT_GRACE_PERIOD: Duration = Duration::from_secs(3);

impl RabbitDriver {
    /// Implements the engine's periodic check. The first one runs while the source opens, so its errors refuse the
    /// source.
    pub(super) async fn check(&self, Check { operation, is_first }: Check) -> Result<Findings> {
        let mut findings = Findings::default();
        // Without a channel, each fetch inspects the queue, and reports the errors.
        if !is_first && matches!(self.access, Access::Shared) && self.lock().open().is_some() {
            match self.check_queue(operation, &mut findings).await {
                // The broker checks the permissions of a consumer only when it starts.
                Err(error) if lacks_permission(&error) => findings.warn(
                    "permission",
                    format!(
                        "the user has lost the read permission on the queue, so this source may stop receiving \
                         messages; grant the permission again (cause: {})",
                        Chain(&error)
                    ),
                ),
                checked => checked.map_err(|error| self.explain(error))?,
            }
        }
        self.rebind_delay_path().await;
        if self.failing.needs_renewal(SystemClock.now()) {
            Box::pin(self.failing.declare(&self.client, &self.queue)).await;
        }
        let setup = self.setup();
        match self.client.check_dead_letters(operation, &setup.dead_letters).await {
            Err(error) if !is_first && matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Invalid) => {
                let cause = error.message().map_or_else(|| Chain(&error).to_string(), str::to_owned);
                findings.warn("dead letters", format!("messages cannot be dead-lettered: {cause}"));
            }
            checked => checked?,
        }
        if let (Access::Shared, Some(declaration)) = (&self.access, &setup.profile.declaration) {
            let own = dead_letter_queue(&self.queue);
            if !self.options.discard_dead_letters
                && declaration.dead_letter_target(&self.queue) == Some(DeadLetterTarget::Queue(&own))
                && !self.client.may_exist(operation, &own).await?
            {
                findings.warn("dead-letter target", missing_target_warning(&own));
            }
        }
        self.check_keys(&mut findings);
        match self.client.restorer().check_bindings(&self.queue) {
            Err(_) if is_first => findings.is_provisional = true, // the source can open, and reports it soon
            checked => checked?,
        }
        if is_first {
            self.report_risks(&setup.profile);
        }
        Ok(findings)
    }

    fn report_risks(&self, profile: &Profile) {
        if matches!(self.access, Access::Shared) {
            let hazards = hazards_of(&self.client, &self.queue, profile);
            self.client.risks().report(&self.queue, hazards, &self.options.accepted_risks);
        }
    }

    /// Closes a channel that was opened for an earlier queue of this name.
    fn leave_replaced_queue(&self) {
        self.state().may_lack_bindings = true;
        self.lock().close();
    }

    /// Notices a queue that was replaced or delivers nothing. A fault counts only if it is found twice, with no
    /// delivery between.
    async fn check_queue(&self, operation: &'static str, findings: &mut Findings) -> Result<()> {
        // For a user who cannot see the arguments, the broker would log several refusals each minute.
        let sees_arguments = self.state().sees_arguments;
        if sees_arguments && self.inspect(operation).await? {
            self.leave_replaced_queue();
            return Ok(());
        }
        let progress = || self.lock().open().and_then(Subscription::progress);
        let before = progress();
        if before.is_none() || self.find_fault(operation).await?.is_none() {
            return Ok(());
        }
        SystemClock.sleep(FAULT_GRACE_PERIOD).await;
        match self.find_fault(operation).await?.filter(|_| progress() == before) {
            None => {}
            Some(Fault::Forgotten) => self.leave_replaced_queue(),
            Some(Fault::Silent) => {
                let text = "the queue is not responding; check that a majority of its nodes are running and \
                    not overloaded";
                return Err(Error::new(ErrorKind::Other, operation).with_message(text));
            }
            Some(Fault::Withholding) => findings.block(
                "no deliveries",
                "the queue is not delivering its messages; check that a majority of its nodes are running",
            ),
        }
        Ok(())
    }

    /// Compares the numbers of the queue with the state of the consumer.
    async fn find_fault(&self, operation: &'static str) -> Result<Option<Fault>> {
        let start = SystemClock.now();
        let count = count_of(&self.client.look_up(operation, &self.queue).await?);
        let is_certain = count.is_certain(SystemClock.now() - start);
        Ok(self.lock().open().and_then(|open| {
            // A queue without a leader reports no messages and no consumers. A new channel would return the unsettled
            // messages, which counts towards their delivery limit.
            let may_start_again = count.messages > 0 || is_certain && open.acks.unsettled.is_empty();
            // A single active consumer may be waiting for its turn.
            let may_be_inactive = !open.planner.mode().can_requeue();
            match count.has_consumers {
                false if may_start_again => Some(Fault::Forgotten),
                false => Some(Fault::Silent),
                true => (count.messages > 0 && open.credit() > 0 && !may_be_inactive)
                    .then_some(Fault::Withholding),
            }
        }))
    }

    /// Inspects the queue if it may have been replaced. A new consumer must suit it, or could delete it.
    pub(super) async fn inspect_if_outdated(&self) -> Result<()> {
        if matches!(self.access, Access::Shared) && self.state().is_outdated {
            self.inspect("receive").await.map_err(|error| self.explain(error))?;
            self.state().is_outdated = false;
        }
        Ok(())
    }

    /// Adopts the current facts about the queue. Returns true if it has other settings than before.
    async fn inspect(&self, operation: &'static str) -> Result<bool> {
        let known = self.setup();
        let found = inspect_again(&self.client, operation, &self.queue, Some(&known.profile));
        let found = within(&SystemClock, INSPECTION_TIMEOUT, found).await.unwrap_or_else(|| {
            let text = "the queue is not responding; check that its nodes are running";
            Err(Error::new(ErrorKind::Timeout, operation).with_message(text))
        })?;
        let is_same_kind = [known.profile.kind, Kind::Unknown].contains(&found.kind);
        let plan = self.client.plan_dead_letters(&self.queue, &self.queue, &self.options, Some(&found));
        let mut state = self.state();
        state.sees_arguments = found.is_revealed();
        let current = &mut state.setup;
        // A user who has lost a permission sees less, which does not make the earlier facts wrong.
        if found == current.profile || found.declaration.is_none() && is_same_kind {
            return Ok(false);
        }
        let is_replaced =
            found.kind != current.profile.kind || found.declaration != current.profile.declaration;
        *current = Setup::new(plan, found.clone());
        drop(state);
        if is_replaced {
            tracing::info!(
                target: LOG, queue = self.queue,
                "the queue's type or arguments have changed; the source is now using the new settings"
            );
            self.report_risks(&found);
        }
        Ok(is_replaced)
    }
}

/// A reason why a consumer gets no messages.
enum Fault {
    /// The queue does not know the consumer. RabbitMQ 3.10 does not end it if the queue is replaced at once.
    Forgotten,
    /// The queue has no leader, or is overloaded.
    Silent,
    /// The leader can count its messages, but cannot deliver them without a majority.
    Withholding,
}

//! The periodic check of an open source. It notices a queue that was replaced or delivers nothing, and a dead-letter
//! queue that is missing. It also maintains two things on the broker, a binding and a marker queue, and may close the
//! source's channel.
//!
//! The engine calls `RabbitDriver::check` while the source opens, and then once a minute, or after 5 s if a call has
//! failed. The broker logs each refused command as an error, so later checks keep to commands that a healthy queue
//! accepts. The type and the arguments of a queue change only if it is replaced. AMQP never shows policies, and shows a
//! changed permission only when a command is refused.
//!
//! A step can report a problem in four ways:
//!
//! | report | for | what the engine does |
//! |---|---|---|
//! | `findings.warn` | a problem despite which messages arrive | logs it when it appears, and when it is gone |
//! | `findings.block` | a queue that answers, and keeps its messages | the same, and an idle source counts as stalled |
//! | `Err` | a queue that is missing, silent or unbound | logs a failure, counts a stall, and checks again soon |
//! | `is_provisional` | an error that must not fail the opening | checks again soon |
//!
//! An `Err` of the first check fails the opening of the source. A later `Disconnected` or `Timeout` is taken for an
//! outage, which the fetches report, so a fault of the queue itself needs another kind.
//!
//! The terms of this file:
//!
//! - The *profile* is the type and the arguments of the queue. AMQP cannot ask for them, so an *inspection* reads them
//!   from the refusals of declarations. The *setup* is the profile and the destination of dead letters.
//! - The *delay path* is the chain of queues with a TTL in which a retry waits (`delay.rs`). It ends in an exchange
//!   that is bound to this queue. A replaced queue lacks that binding, and its retries then do not return.
//! - The *failing marker* is an empty, expiring queue that tells the CLI and the dashboard that the source retries all
//!   its messages (`failing_marker.rs`).
//! - The *restorer* (`restore.rs`) declares the program's exchanges, queues and bindings again after they were lost.
//! - A *hazard* is a setting of the queue that can lose messages. It is logged unless the program has accepted that
//!   *risk*.
//! - `Access::Shared` is an ordinary queue. All others are exclusive: they belong to this source's connection.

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

/// The timeout for an inspection. It must stay below the engine's `CALL_TIMEOUT` of 10 s. After that time, the engine
/// gives up a whole check, or starts another fetch, and this file's more helpful error would be lost.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(9);

/// The time for which a fault must last, because the election of a leader looks the same for a moment. The check sleeps
/// for this time, within the engine's 10 s.
const FAULT_GRACE_PERIOD: Duration = Duration::from_secs(3);

impl RabbitDriver {
    /// Implements the engine's periodic check. `is_first` is true for the one that runs while the source opens.
    ///
    /// `check_queue` must come first, because it can replace the setup that later steps read. `report_risks` comes
    /// last, so that a source that fails to open logs none. The other steps are independent.
    ///
    /// An error skips the remaining steps, and drops the warnings of this check. The engine keeps those of the last
    /// successful one, and checks again, so each step must be safe to skip and to repeat.
    pub(super) async fn check(&self, Check { operation, is_first }: Check) -> Result<Findings> {
        let mut findings = Findings::default();
        // The opening has just inspected the queue, and nobody else can replace an exclusive one. Without a channel,
        // each fetch inspects the queue, and reports the errors.
        if !is_first && matches!(self.access, Access::Shared) && self.lock().open().is_some() {
            match self.check_queue(operation, &mut findings).await {
                // Only a warning: the broker checks the permissions of a consumer when it starts, so the running one
                // goes on. The next change of the prefetch starts a new one, and fails.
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
        // These two change the broker, and only log their errors. The first does nothing unless the binding is still
        // due for the current channel, as after a transient error. The second keeps the marker from expiring while all
        // messages wait for a long retry, and so no settlement renews it.
        self.rebind_delay_path().await;
        if self.failing.needs_renewal(SystemClock.now()) {
            Box::pin(self.failing.declare(&self.client, &self.queue)).await;
        }
        let setup = self.setup();
        // A destination that the options name must exist when the source opens. If it vanishes later, messages still
        // arrive, and dead letters are kept until it is back.
        match self.client.check_dead_letters(operation, &setup.dead_letters).await {
            Err(error) if !is_first && matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Invalid) => {
                let cause = error.message().map_or_else(|| Chain(&error).to_string(), str::to_owned);
                findings.warn("dead letters", format!("messages cannot be dead-lettered: {cause}"));
            }
            checked => checked?,
        }
        // The broker itself dead-letters expired messages, to the queue in the arguments. The source creates
        // `<queue>.dlq` only for its own dead letters, so the broker's have nowhere to go while it is missing.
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
        // Fails while a binding to the queue cannot be restored. The source would otherwise look healthy, and miss
        // messages.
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

    /// Closes a channel that was opened for an earlier queue of this name. The next fetch opens another. The bindings
    /// were deleted with the old queue, so the flag makes the next consumer ask the restorer for them.
    fn leave_replaced_queue(&self) {
        self.state().may_lack_bindings = true;
        self.lock().close();
    }

    /// Notices a queue that was replaced or delivers nothing.
    ///
    /// An inspection finds a replacement with other settings. One with the same settings shows only as a `Fault`. A
    /// fault counts only if one is found twice, and no message has arrived and no consumer has started in between.
    async fn check_queue(&self, operation: &'static str, findings: &mut Findings) -> Result<()> {
        // With known arguments, an inspection repeats them in a declaration, which succeeds. Without them it has to
        // guess, and the broker would log several refusals each minute.
        let sees_arguments = self.state().sees_arguments;
        if sees_arguments && self.inspect(operation).await? {
            self.leave_replaced_queue();
            return Ok(());
        }
        // `None` while the source is paused or has no channel. It then expects no messages, so nothing is a fault.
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

    /// Compares the numbers of the queue with the state of this source, which is consuming.
    ///
    /// If a quorum queue does not answer within 250 ms, as without a leader, the broker reports no messages and no
    /// consumers, and gives no error. So two zeros are *certain*, that is, from the queue itself, only if the reply was
    /// faster than that.
    ///
    /// | consumers | messages | further condition | fault |
    /// |---|---|---|---|
    /// | none | some | | `Forgotten` |
    /// | none | none | certain, and this source has nothing unsettled | `Forgotten` |
    /// | none | none | otherwise | `Silent` |
    /// | some | some | the broker may push more to this source, which cannot be a standby | `Withholding` |
    /// | some | any | otherwise | none |
    async fn find_fault(&self, operation: &'static str) -> Result<Option<Fault>> {
        let start = SystemClock.now();
        let count = count_of(&self.client.look_up(operation, &self.queue).await?);
        let is_certain = count.is_certain(SystemClock.now() - start);
        Ok(self.lock().open().and_then(|open| {
            // `Forgotten` closes the channel. If the queue is the same after all, that requeues the unsettled messages,
            // and counts towards their delivery limit. So while there are any, two zeros are not evidence enough.
            let may_start_again = count.messages > 0 || is_certain && open.acks.unsettled.is_empty();
            // On a queue with a single active consumer, the others get nothing although messages wait. `can_requeue`
            // stands in for "has none": it is true only for `Free` and `Anchored`, the modes that rule one out.
            let may_be_inactive = !open.planner.mode().can_requeue();
            match count.has_consumers {
                false if may_start_again => Some(Fault::Forgotten),
                false => Some(Fault::Silent),
                true => (count.messages > 0 && open.credit() > 0 && !may_be_inactive)
                    .then_some(Fault::Withholding),
            }
        }))
    }

    /// Inspects the queue before a new channel opens, if it may have been replaced. The profile decides how consumers
    /// are cancelled, and with an outdated one, a cancel could delete a queue that has become auto-delete.
    pub(super) async fn inspect_if_outdated(&self) -> Result<()> {
        if matches!(self.access, Access::Shared) && self.state().is_outdated {
            self.inspect("receive").await.map_err(|error| self.explain(error))?;
            self.state().is_outdated = false;
        }
        Ok(())
    }

    /// Inspects the queue, and replaces the setup if the profile has changed. Returns true if the type or the arguments
    /// differ, which means that the queue was replaced. Another version of the broker alone returns false.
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
        // A user who has lost the configure permission no longer sees the arguments, and perhaps not the type. That
        // does not make the known ones wrong, so they stay.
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
    /// The queue does not know the consumer. RabbitMQ 3.10 does not cancel a consumer whose queue is deleted and
    /// created again at once, so it would wait for ever. A new channel repairs that.
    Forgotten,
    /// The queue has no leader, or is overloaded. Nothing could be checked, and a new channel would not help.
    Silent,
    /// The leader of a quorum queue can count its messages, but cannot deliver them without a majority of its nodes.
    Withholding,
}

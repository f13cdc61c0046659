//! The rules for poison messages, which kill the process. Consumers and streams share them.
//!
//! A broker counts a crash against each message that the process holds, and cannot tell it from a lost connection. So a
//! count is only a suspicion, which isolation has to prove:
//!
//! | crashes | the message |
//! |---|---|
//! | from 10 | is a suspect, and runs alone in its consumer, as far as the [`IsolationBudget`] allows |
//! | from 15 | is a prime suspect, and always runs alone, while the [`neighbours`] of its consumer wait, too |
//! | from 20 | is dead-lettered |
//!
//! A process that has survived the loss of a delivery knows that the count is too high, and dead-letters nothing by it. A
//! real poison message kills that process, too, and the next one ends it.

pub(crate) mod neighbours;
mod suspicion;

use std::env;

pub(crate) use self::suspicion::{IsolationBudget, MAX_SET_ASIDE, Suspicion, set_aside_time};
use super::{Capabilities, Cause, Nack};
use crate::error::Escaped;
use crate::message::Message;

const LOG: &str = "windlass::consumer::worker";

/// After this many unsettled deliveries, a message is dead-lettered.
const MAX_UNSETTLED: u32 = 20;

/// The largest number of deliveries, for brokers that count nothing else. It is high, because retries, requeues and
/// crashes all count. A consumer whose retry policy has more attempts allows that many.
pub(crate) const MAX_DELIVERIES: u32 = 1_000;

/// The environment variable with the suspects and the failing messages that an operator wants to dead-letter, separated by commas.
///
/// SQS and RabbitMQ cannot remove a single message from outside, but the next process is sure to receive it.
const POISON_IDS: &str = "WINDLASS_POISON_IDS";

/// The deliveries of a message that the broker has taken back from this process after their start.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) struct Losses {
    total: u32,
    /// Those since the last call of the handler has ended.
    during_one_call: u32,
}

impl Losses {
    /// Counts a delivery whose call has ended.
    pub(crate) fn count_call(&mut self) {
        self.total = self.total.saturating_add(1);
        self.during_one_call = 0;
    }

    /// Counts a delivery that has waited in vain for the call of an earlier one.
    pub(crate) fn count_wait(&mut self) {
        self.total = self.total.saturating_add(1);
        self.during_one_call = self.during_one_call.saturating_add(1);
    }

    pub(crate) fn total(self) -> u32 {
        self.total
    }

    /// Returns the losses that the handler must have caused, by hanging or by outlasting a limit of the broker.
    fn of_handler(self, message: &Message, broker: Capabilities) -> u32 {
        // Each deploy moves partitions.
        let excused =
            if broker.partitioned { self.total } else { message.crash_facts().lost_connections.into() };
        self.total.saturating_sub(excused).max(self.during_one_call)
    }
}

/// Returns the dead letter for a message that has had too many deliveries without a settlement.
#[inline]
pub(crate) fn dead_letter(
    message: &Message,
    losses: Losses,
    broker: Capabilities,
    max_deliveries: u32,
) -> Option<Nack> {
    // Most messages are here for the first time.
    if message.attempt() == 1 && message.unsettled_deliveries() == 0 && losses.total == 0 {
        return None;
    }
    let detail = too_many_deliveries(message, losses, broker, max_deliveries)?;
    Some(Nack::dead_letter(Cause::new("too_many_deliveries").with_detail(detail)))
}

/// The broker's own count is not enough: since RabbitMQ 4.3, that of a quorum queue leaves out `consumer_timeout`.
fn too_many_deliveries(
    message: &Message,
    losses: Losses,
    broker: Capabilities,
    max_deliveries: u32,
) -> Option<String> {
    let unsettled = message.unsettled_deliveries();
    let has_survived_some = losses.total > 0 || message.crashes() < unsettled;
    if losses.of_handler(message, broker) >= MAX_UNSETTLED {
        Some(format!(
            "{} deliveries ended before the handler finished, for example because of an expired lease or a \
             broker timeout",
            losses.total
        ))
    } else if unsettled >= MAX_UNSETTLED && !has_survived_some {
        Some(format!("{unsettled} deliveries ended with a crash or a lost connection"))
    } else if message.attempt() > max_deliveries && !broker.exact_attempts {
        Some(format!("{} deliveries exceed the limit of {max_deliveries}", message.attempt()))
    } else {
        None
    }
}

/// The messages that an operator has named.
pub(crate) struct PoisonIds(Option<String>);

impl PoisonIds {
    pub(crate) fn from_environment() -> Self {
        Self(env::var(POISON_IDS).ok().map(|ids| format!(",{ids},")))
    }

    pub(crate) fn contains(&self, message: &Message) -> bool {
        // An id can have commas, too.
        self.0.as_ref().is_some_and(|ids| ids.contains(&format!(",{},", message.stable_id())))
    }

    /// Returns the dead letter for a named suspect, which gets no further call.
    #[inline]
    pub(crate) fn end_suspect(
        &self,
        message: &Message,
        losses: Losses,
        broker: Capabilities,
    ) -> Option<Nack> {
        (self.contains(message) && Suspicion::of(message, losses, broker).is_some()).then(|| {
            let detail = format!("its id is listed in `{POISON_IDS}`");
            Nack::dead_letter(Cause::new("poison_message").with_detail(detail))
        })
    }

    /// Turns the retry or the postponement of a named message into a dead letter. No tool can reach a retry that waits in the
    /// process. The message has had its call, so it can be redriven after a fix even if the variable is still set.
    pub(crate) fn end_if_named(&self, nack: Nack, message: &Message) -> Nack {
        match nack {
            Nack::Retry { cause, .. } | Nack::RequeueAfter { cause, .. } if self.contains(message) => {
                let detail = format!("its id is listed in `{POISON_IDS}`; last error: {cause}");
                Nack::dead_letter(Cause::new("poison_message").with_detail(detail))
            }
            other => other,
        }
    }
}

/// Returns the advice that leads to [`PoisonIds::end_if_named`].
pub(crate) fn removal_advice(message: &Message) -> String {
    format!(
        "fix that error or, if the message can never succeed, dead-letter it: restart the service with the \
         environment variable `{POISON_IDS}` set to {:?}",
        message.stable_id()
    )
}

/// Names a message that is about to run, if it is a suspect for which no time of isolation is left.
pub(crate) fn announce_beside_others(queue: &str, message: &Message) {
    if message.unsettled_deliveries() >= Message::SUSPICIOUS {
        tracing::debug!(
            target: LOG, queue, id = &*message.stable_id(),
            "a message that has waited through many restarts starts beside others"
        );
    }
}

/// Names a suspect that is about to run. After a crash, this is the last line of windlass in the log.
pub(crate) fn announce(
    queue: &str,
    message: &Message,
    suspicion: Suspicion,
    broker: Capabilities,
    limits_deliveries: bool,
) {
    let id = &*message.stable_id();
    match suspicion {
        Suspicion::Crashes(crashes) if limits_deliveries => tracing::warn!(
            target: LOG, queue, id, crashes,
            "a possible poison message is about to run in isolation, and will be dead-lettered once it has \
             crashed the process {MAX_UNSETTLED} times; to dead-letter it sooner, set the environment variable \
             `{POISON_IDS}` to its id (see `docs/reference/poison_messages.md`)"
        ),
        Suspicion::Crashes(_) | Suspicion::Restarts => tracing::warn!(
            target: LOG, queue, id,
            "a possible poison message is about to run in isolation, because it was redelivered after many \
             restarts; if the process crashes now, set the environment variable `{POISON_IDS}` to the message's \
             id to dead-letter it (see `docs/reference/poison_messages.md`)"
        ),
        Suspicion::Uncounted => {
            let attempt = message.attempt();
            let text = format!(
                "a possible poison message is about to run in isolation; if the process crashes now, set the \
                 environment variable `{POISON_IDS}` to the message's id to dead-letter it (see \
                 `docs/reference/poison_messages.md`)"
            );
            // Where only deliveries are counted, retries and postponements are the usual reason for a high count.
            if broker.exact_attempts {
                tracing::warn!(target: LOG, queue, id, attempt, "{}", Escaped(&text));
            } else {
                tracing::info!(target: LOG, queue, id, attempt, "{}", Escaped(&text));
            }
        }
        Suspicion::Bystander => {}
    }
}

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

use std::env;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::mem::replace;
use std::time::Duration;

use super::{Capabilities, Cause, Nack};
use crate::error::Escaped;
use crate::message::Message;

const LOG: &str = "windlass::consumer::worker";

/// After this many unsettled deliveries, a message is dead-lettered.
const MAX_UNSETTLED: u32 = 20;

/// The largest number of deliveries, for brokers that count nothing else. It is high, because retries, requeues and
/// crashes all count. A consumer whose retry policy has more attempts allows that many.
pub(crate) const MAX_DELIVERIES: u32 = 1_000;

/// The environment variable with the suspects and the failing messages that an operator wants to dead-letter, separated by
/// commas.
///
/// SQS and RabbitMQ cannot remove a single message from outside, but the next process is sure to receive it.
const POISON_IDS: &str = "WINDLASS_POISON_IDS";

/// The longest wait for other handlers before a suspect starts. They may hang.
const CLEARING_TIMEOUT: Duration = Duration::from_secs(30);

/// The time after which other messages start beside a suspect.
const ISOLATION_TIMEOUT: Duration = Duration::from_secs(60);

/// Replaces both limits where deploys are the usual reason for a suspicion. It also bounds the sum of such isolations.
const BRIEF_TIMEOUT: Duration = Duration::from_secs(10);

/// The number of isolated suspects that have not crashed the process, after which the weakest suspicion no longer isolates
/// a message.
const MAX_INNOCENTS: u32 = 32;

/// The number of messages that are [set aside](set_aside_time) at once. Other replicas could handle them meanwhile.
pub(crate) const MAX_SET_ASIDE: usize = 32;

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

    /// Counts a delivery that was lost while it waited for the call of an earlier one. That call has then outlasted
    /// several deliveries, so these losses are never excused.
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

/// Returns the detail for the dead letter, if the message has reached a limit on its losses, its crashes or its
/// deliveries.
///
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

/// The reason to handle a message alone.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Suspicion {
    /// It was in flight during this number of crashes.
    Crashes(u32),
    /// It was in flight during many crashes or deploys, which its queue counts alike.
    Restarts,
    /// It has been delivered before, and the queue does not show whether crashes were the reason.
    Uncounted,
    /// Its crash would count against a prime suspect that waits behind it.
    Bystander,
}

impl Suspicion {
    pub(crate) fn of(message: &Message, losses: Losses, broker: Capabilities) -> Option<Self> {
        let facts = message.crash_facts();
        // This process has survived both its lost connections and its lost deliveries. They can be the same events, so
        // only the larger number is subtracted.
        let crashes = message.crashes().min(message.unsettled_deliveries().saturating_sub(losses.total()));
        if crashes >= Message::SUSPICIOUS {
            Some(Self::Crashes(crashes))
        } else if facts.is_uncounted || !broker.exact_attempts && message.attempt() > Message::SUSPICIOUS {
            Some(Self::Uncounted)
        } else {
            facts.precedes_prime_suspect.then_some(Self::Bystander)
        }
    }

    /// Returns the suspicion for a consumer that dead-letters nothing for crashes, and so needs no proof.
    pub(crate) fn without_dead_letters(self) -> Option<Self> {
        match self {
            Self::Crashes(crashes) => Some(Self::Crashes(crashes.min(Message::PRIME_SUSPECT - 1))),
            Self::Restarts | Self::Uncounted => Some(self),
            Self::Bystander => None,
        }
    }

    /// Returns the suspicion in a queue that counts each deploy as a crash, and dead-letters nothing for them.
    pub(crate) fn with_counted_deploys(self) -> Option<Self> {
        (self != Self::Bystander).then_some(Self::Restarts)
    }

    /// Returns the longest wait for other handlers before this suspect starts.
    pub(crate) fn clearing_timeout(self) -> Duration {
        if self == Self::Restarts { BRIEF_TIMEOUT } else { CLEARING_TIMEOUT }
    }

    pub(crate) fn is_prime(self) -> bool {
        matches!(self, Self::Crashes(Message::PRIME_SUSPECT..))
    }

    /// Returns the time after which other messages start beside this one.
    ///
    /// A long job would otherwise share each crash of the next suspect. So a prime suspect gets from 2 to 32 minutes.
    pub(crate) fn time_alone(self) -> Duration {
        match self {
            Self::Crashes(crashes) => {
                ISOLATION_TIMEOUT * (1 << crashes.saturating_sub(Message::PRIME_SUSPECT - 1).min(5))
            }
            Self::Restarts => BRIEF_TIMEOUT,
            Self::Uncounted | Self::Bystander => ISOLATION_TIMEOUT,
        }
    }
}

/// The isolations that a consumer or a stream has survived. Thousands of healthy messages can share a high count.
///
/// It is never refilled: a poison message that it lets through kills the process, and the next one starts afresh.
#[derive(Default)]
pub(crate) struct IsolationBudget {
    innocents: u32,
    time: Duration,
    has_drained: bool,
}

impl IsolationBudget {
    /// Returns true if a message with this suspicion may still run alone. Each further crash doubles the budget.
    pub(crate) fn allows(&self, suspicion: Suspicion) -> bool {
        match suspicion {
            _ if suspicion.is_prime() => true,
            Suspicion::Crashes(crashes) => self.innocents < MAX_INNOCENTS << (crashes - Message::SUSPICIOUS),
            Suspicion::Restarts => self.innocents < MAX_INNOCENTS && self.time < BRIEF_TIMEOUT,
            Suspicion::Uncounted => self.innocents < MAX_INNOCENTS && self.time < ISOLATION_TIMEOUT,
            Suspicion::Bystander => self.time < ISOLATION_TIMEOUT * 5,
        }
    }

    /// Returns true if this suspect must return to the queue until all calls in the process have ended.
    ///
    /// Another poison message may have started just before it, as it would after each restart. This happens only once, or
    /// busy replicas would pass the suspect around without end.
    pub(crate) fn take_drain(&mut self, suspicion: Suspicion) -> bool {
        matches!(suspicion, Suspicion::Crashes(Message::PRIME_SUSPECT..MAX_UNSETTLED))
            && !replace(&mut self.has_drained, true)
    }

    /// Records an isolation that has held up the other messages for `time`.
    pub(crate) fn spend(&mut self, time: Duration) {
        self.innocents = self.innocents.saturating_add(1);
        self.time = self.time.saturating_add(time);
    }
}

/// Returns the time for which an [uncounted](Suspicion::Uncounted) suspect waits in the process while others go on.
///
/// Such a message stays for hundreds of crashes, and is the first one after each restart. The wait lets healthy messages pass,
/// and grows with the deliveries. It is random, so that innocent suspects pass, too. A wait in the broker would use up
/// an attempt.
pub(crate) fn set_aside_time(message: &Message, max_deliveries: u32) -> Duration {
    if message.attempt() >= max_deliveries {
        return Duration::ZERO; // it gets no further call
    }
    let longest = Duration::from_millis(200) * message.attempt().clamp(Message::SUSPICIOUS, 150);
    let seed = (message.jitter_seed(), message.attempt(), message.received_at());
    let share = BuildHasherDefault::<DefaultHasher>::new().hash_one(seed) % 1_000;
    longest * share as u32 / 1_000
}

//! Finds the settings of an existing queue that can lose or delay messages, and warns once of each kind.
//!
//! A `Risk` is such a kind, which a program can accept in its `SourceOptions` to silence the warning. A `Hazard` is a
//! risk of one queue, with the texts for the log.
//!
//! The arguments of a queue never change, so these warnings are not among the findings of a source's periodic check,
//! which can come and go. AMQP does not show policies, so a policy may have removed a risk that is reported here.

use std::collections::HashSet;

use parking_lot::Mutex;

use super::declaration::{Declaration, QueueAddress};
use super::delivery_limit::delivery_limit_fix;
use crate::broker::topology::QueueSpec;
use crate::error::Escaped;
use crate::message::Headers;
use crate::source::Risk;

const LOG: &str = "windlass::risks";

/// Lost connections alone are unlikely to reach a delivery limit from here on.
const SAFE_DELIVERY_LIMIT: i64 = 1_000;

/// A risk of one queue.
pub(crate) struct Hazard {
    pub(crate) risk: Risk,
    pub(crate) harm: String,
    /// Ends the warning, so it can be a command for a shell.
    pub(crate) fix: String,
}

impl Hazard {
    fn of_limit(risk: Risk, argument: &str) -> Self {
        let harm = format!(
            "the queue has `{argument}`, so the broker can drop its messages unless it has a dead-letter exchange"
        );
        Self { risk, harm, fix: "give the queue such an exchange with a policy".into() }
    }
}

/// Returns the settings that delete or delay healthy messages, with at most one for each kind of risk.
pub(crate) fn hazards(queue: &Declaration, address: QueueAddress<'_>) -> Vec<Hazard> {
    let mut found = Vec::new();
    // A queue that the broker deletes once it has no consumers is meant to be temporary.
    if !queue.durable && !queue.needs_consumer() {
        found.push(Hazard {
            risk: Risk::NotDurable,
            harm: "the queue is not durable, so a broker restart will delete it and its messages".into(),
            fix: "have its owner recreate it as a durable queue".into(),
        });
    }
    // With a dead-letter target, a message that the broker removes at a limit is not lost.
    if queue.dead_letter_target(address.queue).is_none() {
        found.extend(queue.removing_arguments().map(|argument| match argument {
            "x-message-ttl" => Hazard::of_limit(Risk::MessageTtl, argument),
            _ => Hazard::of_limit(Risk::MaxLength, argument),
        }));
        let has_default_limit =
            queue.is_quorum() && address.version.is_none_or(|version| version >= [4, 0, 0]);
        match queue.delivery_limit() {
            // No policy can raise the limit of an argument.
            Some(..SAFE_DELIVERY_LIMIT) => found.push(Hazard::of_limit(Risk::LowDeliveryLimit, "x-delivery-limit")),
            None if has_default_limit => found.push(Hazard {
                risk: Risk::DefaultDeliveryLimit,
                harm: "the broker may drop messages after 20 redeliveries (the default delivery limit), including \
                    those from lost connections"
                    .into(),
                fix: delivery_limit_fix(address.virtual_host, address.queue),
            }),
            _ => {}
        }
    }
    if queue.delays_requeues() {
        found.push(Hazard {
            risk: Risk::DelayedRequeues,
            harm:
                "throughput may be low, because the queue's `x-delayed-retry-type` forces a prefetch of one \
                message per worker"
                    .into(),
            fix: "have its owner recreate it with that argument set to `failed`".into(),
        });
    }
    // This removes only neighbours. That is enough, because the only duplicates are the two length limits.
    found.dedup_by_key(|hazard| hazard.risk);
    found
}

/// Logs the arguments that an existing queue lacks, although a new one would have them.
///
/// It is no warning, because the harm depends on policies, which no client can see.
pub(crate) fn note_missing_defaults(wanted: &QueueSpec, found: &Headers) {
    let missing = Vec::from_iter(wanted.arguments.names().filter(|name| found.get(name).is_none()));
    if !missing.is_empty() && found.get("x-queue-type") == wanted.arguments.get("x-queue-type") {
        tracing::info!(
            target: LOG, queue = wanted.name(),
            "the existing queue lacks `{}`, so the broker can drop its messages at a limit, such as that of a policy; \
             `docs/reference/rabbitmq.md` has the policy that protects an older queue",
            missing.join("`, `")
        );
    }
}

/// The kinds of risk of which a broker has warned.
#[derive(Default)]
pub(crate) struct RiskLog(Mutex<HashSet<Risk>>);

impl RiskLog {
    /// Logs the hazards that a source has not `accepted`.
    pub(crate) fn report(&self, queue: &str, hazards: impl IntoIterator<Item = Hazard>, accepted: &[Risk]) {
        for hazard in hazards.into_iter().filter(|hazard| !accepted.contains(&hazard.risk)) {
            self.log(queue, hazard, "open the source");
        }
    }

    /// Logs a hazard of an existing queue that `create_queue` has found. That call has no options.
    #[cfg(feature = "rabbitmq")]
    pub(crate) fn report_at_creation(&self, queue: &str, hazard: Hazard) {
        self.log(queue, hazard, "omit `create_queue` and open the source");
    }

    fn log(&self, queue: &str, Hazard { risk, harm, fix }: Hazard, how_to_accept: &str) {
        if !self.0.lock().insert(risk) {
            return tracing::info!(target: LOG, queue, ?risk, "this queue has a risk of an earlier warning, too");
        }
        let text = format!(
            "{harm}; further queues with this risk are logged at INFO; to accept it, {how_to_accept} with \
             `SourceOptions::with_accepted_risk(Risk::{risk:?})`; to remove it, {fix}"
        );
        tracing::warn!(target: LOG, queue, ?risk, "{}", Escaped(&text));
    }
}

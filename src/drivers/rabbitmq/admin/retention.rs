//! The arguments and the policy that a `Deployment` gives to a dead-letter queue. Does no I/O.
//!
//! A full dead-letter queue refuses further letters, because of its argument `x-overflow`, unless the deployment has
//! chosen to keep only the newest. RabbitMQ cannot change an argument, but on a quorum queue a policy overrides this one:
//!
//! | `dead_letter_max_messages` | a new queue gets | the policy has `overflow` |
//! |---|---|---|
//! | not set | `x-overflow: reject-publish` | never |
//! | set | no `x-overflow`, so the broker drops the head | `drop-head`, only if an existing queue has `x-overflow` |
//!
//! windlass 0.1 always wrote a TTL, a length limit and `overflow: drop-head` into the policy, and its queues have no
//! `x-overflow`. Its *old defaults* for the two limits delete dead letters although nobody has asked for that, so
//! `plan.rs` *lifts* (removes) them, and `policies.rs` warns about them. `found` is always the definition that the broker
//! has now.

use serde_json::{Value, json};

use super::{DELIVERY_LIMIT, Deployment};
use crate::broker::topology::QueueSpec;
use crate::broker::topology::standard::{OVERFLOW, plain_queue, standard_queue};

const DAY_MILLIS: u64 = 24 * 60 * 60 * 1000;

/// The limits that windlass 0.1 has set unless the deployment chose others.
const OLD_DEFAULTS: [(&str, u64); 2] = [("message-ttl", 30 * DAY_MILLIS), ("max-length", 100_000)];

/// Returns the settings for a missing queue.
pub(super) fn new_queue(deployment: &Deployment, name: &str) -> QueueSpec {
    if deployment.dead_letter_max_messages.is_some() { plain_queue(name) } else { standard_queue(name) }
}

/// Returns true if the description of a queue has the argument `x-overflow`, which those from windlass 0.1 lack.
pub(super) fn has_own_overflow(queue: &Value) -> bool {
    !queue["arguments"][OVERFLOW].is_null()
}

/// Returns the definition of the policy. `has_own_overflow` is true if the queue exists with the argument `x-overflow`.
///
/// Do not write `overflow` for any other queue, although `drop-head` is the default there. `is_old` would take the policy
/// for one of windlass 0.1, and a chosen limit that equals an old default would be reported as a hazard.
pub(super) fn definition(deployment: &Deployment, has_own_overflow: bool) -> Value {
    let mut definition = json!({ "delivery-limit": DELIVERY_LIMIT });
    if let Some(days) = deployment.dead_letter_max_age_days {
        definition["message-ttl"] = json!(u64::from(days) * DAY_MILLIS);
    }
    if let Some(messages) = deployment.dead_letter_max_messages {
        definition["max-length"] = json!(messages);
        if has_own_overflow {
            definition["overflow"] = json!("drop-head");
        }
    }
    definition
}

/// Returns true if a definition has the three keys of windlass 0.1. A new one can have them, too, but only for a queue
/// with `x-overflow`, so callers must rule that out with `has_own_overflow`.
fn is_old(found: &Value) -> bool {
    found["overflow"] == "drop-head" && OLD_DEFAULTS.iter().all(|(key, _)| !found[key].is_null())
}

/// Returns true if windlass 0.1 has written this definition, and the key has its default.
pub(super) fn is_old_default(found: &Value, key: &str) -> bool {
    is_old(found) && OLD_DEFAULTS.iter().any(|(name, default)| *name == key && found[key] == *default)
}

/// Returns a definition from windlass 0.1 without each old default for which the deployment sets no limit. It also loses
/// `overflow`, so that it no longer counts as old. A definition without an old default stays the same.
pub(super) fn without_old_defaults(found: &Value, deployment: &Deployment) -> Value {
    let has_default = OLD_DEFAULTS.iter().any(|(key, _)| is_old_default(found, key));
    let Some(mut kept) = found.as_object().filter(|_| has_default).cloned() else { return found.clone() };
    let wanted = definition(deployment, false);
    kept.retain(|key, _| key != "overflow" && !(is_old_default(found, key) && wanted[key].is_null()));
    kept.into()
}

/// Returns the end of the text of a step that replaces a definition. It is empty unless the step lifts an old default.
pub(super) fn lifting_notes(found: &Value, wanted: &Value) -> String {
    let notes = [
        ("max-length", "; to restore the limit on the number, set `dead_letter_max_messages` to 100000"),
        (
            "message-ttl",
            "; to restore the limit on the age, set `dead_letter_max_age_days` to 30; dead letters that are \
             already in the queue still expire after their 30 days, so redrive or export them, or move them \
             to another queue and back",
        ),
    ];
    let lifted = notes.into_iter().filter(|(key, _)| is_old_default(found, key) && wanted[*key].is_null());
    lifted.map(|(_, note)| note).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{DAY_MILLIS, Deployment, lifting_notes, without_old_defaults};

    fn old(days: u64, messages: u64) -> Value {
        json!({ "message-ttl": days * DAY_MILLIS, "max-length": messages, "overflow": "drop-head" })
    }

    #[test]
    fn a_definition_with_chosen_limits_stays_the_same() {
        let deployment = Deployment::new("shop");
        assert_eq!(without_old_defaults(&old(14, 500), &deployment), old(14, 500));
        assert_eq!(without_old_defaults(&old(30, 500), &deployment), json!({ "max-length": 500 }));
    }

    #[test]
    fn a_step_says_how_to_restore_each_lifted_limit_and_which_dead_letters_still_expire() {
        let age = lifting_notes(&old(30, 500), &json!({}));
        assert!(age.contains("dead_letter_max_age_days") && age.contains("still expire"), "{age}");
        let number = lifting_notes(&old(14, 100_000), &json!({}));
        assert!(number.contains("dead_letter_max_messages") && !number.contains("expire"), "{number}");
        assert_eq!(lifting_notes(&old(30, 100_000), &old(30, 100_000)), "");
    }
}

//! Tests which policies get a warning.

use serde_json::{Value, json};

use super::Policies;
use crate::broker::backend::PolicyWarning;

fn policy(name: &str, pattern: &str, priority: i64, definition: Value) -> Value {
    json!({ "name": name, "pattern": pattern, "priority": priority, "apply-to": "all", "definition": definition })
}

/// Returns the warning for a queue without a dead-letter queue, and with these wait queues.
fn warning(regular: &[Value], operator: &[Value], waits: &[&Value]) -> Option<String> {
    let hazards = Policies::new(regular, operator).hazards(&json!({ "name": "orders" }), waits, false);
    PolicyWarning::of(&[], &hazards.of_missing_dead_letter_queue, &hazards.of_wait_queues)
        .map(|all| all.to_string())
}

#[test]
fn a_low_delivery_limit_gets_a_warning_if_it_drops_the_messages_of_our_queue() {
    let plain = json!({ "x-delivery-limit": 1_000_000 });
    let keyed = json!({ "x-delivery-limit": 1_000_000, "x-single-active-consumer": true });
    for (arguments, definition, drops) in [
        (&plain, json!({ "delivery-limit": 20 }), true),
        (&plain, json!({ "delivery-limit": 21 }), false),
        (&keyed, json!({ "delivery-limit": 21 }), true),
        (&keyed, json!({ "delivery-limit": 1_000_000 }), false),
        (&plain, json!({ "delivery-limit": 2, "dead-letter-exchange": "archive" }), false),
        (&json!({}), json!({ "delivery-limit": 2 }), false),
        (&plain, json!({ "message-ttl": 9, "max-length": 9 }), false),
        (&plain, json!({ "expires": 9 }), true),
    ] {
        let policies = [policy("limits", "^orders$", 0, definition)];
        let queue = json!({ "name": "orders", "arguments": arguments });
        let hazards = Policies::new(&policies, &[]).hazards(&queue, &[], true);
        assert_eq!(hazards.of_queue.len(), usize::from(drops), "{arguments}, {policies:?}");
    }
}

#[test]
fn a_low_delivery_limit_on_a_keyed_queue_with_a_dead_letter_exchange_gets_a_warning_about_the_order() {
    let arguments = json!({ "x-delivery-limit": 1_000_000, "x-single-active-consumer": true, "x-dead-letter-exchange": "" });
    let policies = [policy("limits", "^orders$", 0, json!({ "delivery-limit": 50 }))];
    let queue = json!({ "name": "orders", "arguments": arguments });
    let hazards = Policies::new(&policies, &[]).hazards(&queue, &[], true);
    let text = PolicyWarning::of(&hazards.of_queue, &[], &[]).unwrap().to_string();
    assert!(
        text.contains("will dead-letter healthy messages") && text.contains("breaks the order"),
        "{text}"
    );
}

#[test]
fn an_expiry_is_found_before_its_queues_exist() {
    assert_eq!(
        warning(&[policy("tidy", r"\.wait\.", 0, json!({ "expires": 60_000 }))], &[], &[]).unwrap(),
        "policy \"tidy\" sets `expires` to 1m, so RabbitMQ will delete the queues that hold retries and delayed \
         messages, together with those messages; exclude `*.wait.*` from the policy's pattern"
    );
    let regular = [policy("tidy", ".*", 0, json!({ "expires": 9_000_000_000_u64 }))];
    assert_eq!(
        warning(&regular, &[policy("plan", ".*", 0, json!({ "expires": 2_419_200_000_u64 }))], &[]).unwrap(),
        "operator policy \"plan\" sets `expires` to 28days, so RabbitMQ will delete the dead-letter queue and the wait \
         queues with their messages; ask the broker's administrator to exclude the dead-letter queue and `*.wait.*` from \
         the policy's pattern"
    );
}

#[test]
fn a_policy_that_does_not_apply_gets_no_warning() {
    let expiry = |pattern| policy("tidy", pattern, 0, json!({ "expires": 60_000 }));
    let only_for = |target| {
        let mut policy = expiry(".*");
        policy["apply-to"] = json!(target);
        policy
    };
    for policies in [
        vec![expiry("^orders$")],
        vec![expiry(r"^(?!orders\.)")],
        vec![only_for("classic_queues")],
        vec![only_for("exchanges")],
        vec![expiry(".*"), policy("keep", r"\.(dlq|wait)", 1, json!({ "delivery-limit": 1_000_000 }))],
        vec![expiry(".*"), policy("keep", "(?=orders)", 1, json!({ "delivery-limit": 1_000_000 }))],
    ] {
        assert_eq!(warning(&policies, &[], &[]), None, "{policies:?}");
    }
    assert!(warning(&[only_for("quorum_queues")], &[], &[]).is_some());
}

#[test]
fn only_limits_that_delete_dead_letters_get_a_warning() {
    for (definition, deletes) in [
        (json!({ "delivery-limit": 10 }), true),
        (json!({ "message-ttl": 60_000 }), true),
        (json!({ "max-length": 10 }), false),
        (json!({ "max-length-bytes": 10, "overflow": "drop-head" }), true),
        (json!({ "max-length": 10, "overflow": "reject-publish" }), false),
        (json!({ "message-ttl": 60_000, "dead-letter-exchange": "archive" }), false),
        (json!({ "expires": 60_000, "dead-letter-exchange": "archive" }), true),
    ] {
        let policies = [policy("limits", "dlq$", 0, definition)];
        assert_eq!(warning(&policies, &[], &[]).is_some(), deletes, "{policies:?}");
    }
}

#[test]
fn the_retention_of_a_deployment_gets_a_warning_only_if_an_operator_shortens_it() {
    let own = [policy("windlass.orders.dlq", "dlq$", 100, json!({ "message-ttl": 60_000 }))];
    let with_operator =
        |ttl: u64| warning(&own, &[policy("plan", "dlq$", 0, json!({ "message-ttl": ttl }))], &[]);
    assert_eq!(warning(&own, &[], &[]), None);
    assert_eq!(with_operator(60_000), None);
    assert!(with_operator(9_000).unwrap().starts_with("operator policy"));
}

#[test]
fn the_report_of_the_broker_is_enough_for_an_existing_queue() {
    let with = |definition: Value| {
        let wait = json!({
            "name": "orders.wait.60000",
            "arguments": { "x-message-ttl": 60_000 },
            "policy": "limits",
            "effective_policy_definition": definition,
        });
        warning(&[], &[], &[&wait, &wait])
    };
    assert_eq!(with(json!({ "expires": 90_000 })).unwrap().matches("limits").count(), 1);
    assert!(with(json!({ "message-ttl": 9_000 })).unwrap().contains("too early"));
    assert!(with(json!({ "max-length": 9, "overflow": "drop-head" })).unwrap().contains("too early"));
    assert_eq!(with(json!({ "message-ttl": 60_000, "max-length": 9 })), None);
}

#[test]
fn the_default_limits_of_an_old_deployment_get_a_warning_with_their_own_fix() {
    let on = |arguments: Value, definition| {
        let policies = [policy("windlass.orders.dlq", "dlq$", 100, definition)];
        let queue = json!({ "name": "orders.dlq", "arguments": arguments });
        let hazards = Policies::new(&policies, &[]).hazards(&queue, &[], true);
        PolicyWarning::of(&[], &hazards.as_dead_letter_queue, &[]).map(|all| all.to_string())
    };
    let chosen = json!({ "message-ttl": 60_000, "max-length": 100_000, "overflow": "drop-head" });
    assert_eq!(on(json!({ "x-overflow": "reject-publish" }), chosen), None);
    let with = |definition| on(json!({}), definition);
    let old = with(json!({ "message-ttl": 60_000, "max-length": 100_000, "overflow": "drop-head" })).unwrap();
    assert!(old.contains("`max-length` to 100000") && old.contains("`windlass create`"), "{old}");
    assert!(!old.contains("message-ttl"), "{old}");
    assert_eq!(with(json!({ "message-ttl": 2_592_000_000_u64, "max-length": 100_000 })), None);
}

/// Returns true if this policy deletes the dead letters in a queue with this type and these arguments.
fn deletes_dead_letters(kind: &str, arguments: Value, definition: Value) -> bool {
    let queue = json!({ "name": "orders.dlq", "type": kind, "arguments": arguments });
    let policies = [policy("limits", "dlq$", 0, definition)];
    !Policies::new(&policies, &[]).hazards(&queue, &[], true).as_dead_letter_queue.is_empty()
}

#[test]
fn the_overflow_of_the_policy_wins_in_a_quorum_queue_and_that_of_the_argument_in_a_classic_one() {
    for (of_policy, argument, in_quorum, in_classic) in [
        (Some("reject-publish-dlx"), None, true, false),
        (None, Some("reject-publish-dlx"), true, false),
        (None, Some("reject-publish"), false, false),
        (Some("reject-publish"), Some("drop-head"), false, true),
        (Some("drop-head"), Some("reject-publish"), true, false),
        (Some("reject-publish-dlx"), Some("reject-publish"), true, false),
    ] {
        let deletes = |kind| {
            let definition = json!({ "max-length": 10, "overflow": of_policy });
            deletes_dead_letters(kind, json!({ "x-overflow": argument }), definition)
        };
        assert_eq!(
            (deletes("quorum"), deletes("classic")),
            (in_quorum, in_classic),
            "{of_policy:?}, {argument:?}"
        );
    }
    let wait =
        json!({ "name": "orders.wait.8", "type": "quorum", "arguments": { "x-overflow": "reject-publish" } });
    let full = policy("full", "wait", 0, json!({ "max-length": 9, "overflow": "reject-publish-dlx" }));
    assert!(warning(&[full], &[], &[&wait]).unwrap().contains("too early"));
}

#[test]
fn a_limit_gets_a_warning_only_if_it_is_lower_than_the_argument() {
    for (argument, deletes) in [(9, false), (10, false), (11, true)] {
        let arguments = json!({ "x-max-length": argument });
        assert_eq!(deletes_dead_letters("quorum", arguments, json!({ "max-length": 10 })), deletes);
    }
}

#[test]
fn a_policy_with_a_key_of_another_queue_type_is_skipped_for_the_next_one() {
    for (key, in_quorum, in_classic) in [
        ("ha-mode", false, true),
        ("queue-mode", false, true),
        ("delivery-limit", true, false),
        ("max-age", false, false),
        ("queue-version", true, true),
    ] {
        let deletes = |kind| deletes_dead_letters(kind, json!({}), json!({ "expires": 9, key: 1 }));
        assert_eq!((deletes("quorum"), deletes("classic")), (in_quorum, in_classic), "{key}");
    }
    let lazy = policy("lazy", ".*", 1, json!({ "queue-mode": "lazy" }));
    assert!(warning(&[lazy, policy("tidy", ".*", 0, json!({ "expires": 9 }))], &[], &[]).is_some());
}

#[test]
fn an_operator_policy_without_a_delivery_limit_does_not_lift_that_of_a_policy() {
    let limit = |name, limit: i64| [policy(name, ".*", 0, json!({ "delivery-limit": limit }))];
    let queue = json!({ "name": "orders", "arguments": { "x-delivery-limit": 1_000_000 } });
    let hazards = Policies::new(&limit("few", 2), &limit("plan", -1)).hazards(&queue, &[], true);
    assert_eq!(hazards.of_queue[0].policy, "few");
}

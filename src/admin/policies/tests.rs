use serde_json::{Value, json};

use super::Policies;
use crate::broker::Threatened;

fn policy(name: &str, pattern: &str, priority: i64, definition: Value) -> Value {
    json!({ "name": name, "pattern": pattern, "priority": priority, "apply-to": "all", "definition": definition })
}

/// Returns the warning for a queue without a dead-letter queue, and with these wait queues.
fn warning(regular: &[Value], operator: &[Value], waits: &[&Value]) -> Option<String> {
    let hazards = Policies::new(regular, operator).hazards(&json!({ "name": "orders" }), waits, false);
    Threatened::of(&[], &hazards.of_missing_dead_letter_queue, &hazards.of_wait_queues)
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
        (&keyed, json!({ "delivery-limit": 2, "dead-letter-exchange": "archive" }), false),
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
        vec![expiry(".*"), policy("keep", r"\.(dlq|wait)", 1, json!({ "delivery-limit": 99 }))],
        vec![expiry(".*"), policy("keep", "(?=orders)", 1, json!({ "delivery-limit": 99 }))],
    ] {
        assert_eq!(warning(&policies, &[], &[]), None, "{policies:?}");
    }
    assert!(warning(&[only_for("quorum_queues")], &[], &[]).is_some());
}

#[test]
fn only_limits_that_delete_dead_letters_get_a_warning() {
    for (definition, deletes) in [
        (json!({ "message-ttl": 60_000 }), true),
        (json!({ "max-length": 10 }), true),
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

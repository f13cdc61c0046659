//! The warnings about RabbitMQ policies that delete messages, dead letters or retries.

use std::time::Duration;

use serde_json::{Value, json};
use windlass::admin::{Admin, Deployment};
use windlass::topology::{QueueSpec, Topology};

use crate::sites::Site;
use crate::support::rabbit::Node;
use crate::support::until;

async fn put(site: &Site, kind: &str, name: &str, pattern: &str, definition: Value) {
    let path = format!("/api/{kind}/{}/{name}", site.url.rsplit('/').next().unwrap());
    let policy = json!({ "pattern": pattern, "definition": definition, "apply-to": "queues" });
    assert_eq!(Node::shared().await.management().request("PUT", &path, Some(&policy)).await.0, 201);
}

#[tokio::test(flavor = "multi_thread")]
async fn status_names_the_policies_that_delete_messages() {
    let site = Site::rabbitmq().await;
    site.broker
        .create_queues(["bills", "hosted", "orders", "parcels", "safe", "safer", "tight"])
        .await
        .unwrap();
    site.broker.publish_after("orders", "{}", Duration::from_secs(3_600)).await.unwrap();
    // Only a queue without a dead-letter exchange drops messages at its delivery limit.
    let entries = QueueSpec::new("entries")
        .argument("x-queue-type", "quorum")
        .argument("x-delivery-limit", 1_000_000)
        .argument("x-single-active-consumer", true);
    site.broker.declare(&Topology::new().queue(entries)).await.unwrap();
    site.broker.create_keyed_queue("entries", 1).await.unwrap();
    put(&site, "policies", "few", "^entries$", json!({ "delivery-limit": 2 })).await;
    let four_weeks = json!({ "expires": 2_419_200_000_u64 });
    // Only the broker can match a pattern with a lookahead.
    put(&site, "policies", "tidy", r"^(?=orders)\w+\.wait\.", four_weeks.clone()).await;
    put(&site, "operator-policies", "plan", "^(hosted|parcels)", four_weeks).await;
    put(&site, "policies", "short", r"^bills\.dlq$", json!({ "max-length": 10, "overflow": "drop-head" }))
        .await;
    put(&site, "policies", "full", r"^safe\b", json!({ "max-length": 10, "overflow": "reject-publish" }))
        .await;
    put(&site, "policies", "lazy", "^safer", json!({ "expires": 60_000, "queue-mode": "lazy" })).await;
    let overflowing = json!({ "max-length": 10, "overflow": "reject-publish-dlx" });
    put(&site, "policies", "overflowing", r"^tight\.dlq$", overflowing).await;

    let texts = [
        r#"tight: policy "overflowing" sets `max-length` to 10, so RabbitMQ will delete"#,
        r#"bills: policy "short" sets `max-length`"#,
        r#"hosted, parcels: operator policy "plan" sets `expires` to 28days"#,
        "the dead-letter queue and the wait queues",
        "exclude the queue itself and the dead-letter queue and `*.wait.*`",
        r#"entries: policy "few" sets `delivery-limit` to 2, so RabbitMQ will drop messages"#,
        r#"orders: policy "tidy" sets `expires`"#,
    ];
    until("all policies are named", async || {
        let ran = site.program.run("status --interval 0s").await;
        assert!(ran.code == 0 && !ran.notes.contains("safe"), "{ran:?}");
        texts.iter().all(|text| ran.notes.contains(text))
    })
    .await;
    assert!(site.program.json("status hosted").await[0]["remark"].as_str().unwrap().contains("plan"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_limits_of_a_deployment_get_no_warning() {
    let site = Site::rabbitmq().await;
    let management = Node::shared().await.management();
    let vhost = site.url.rsplit('/').next().unwrap();
    let deployment =
        Deployment::new(vhost).queue("orders").dead_letter_max_age_days(30).dead_letter_max_messages(100_000);
    Admin::new(management.url(), "guest", "guest").apply(&deployment).await.unwrap();
    let path = format!("/api/queues/{vhost}/orders.dlq");
    let has_policy =
        async || management.request("GET", &path, None).await.1["policy"] == "windlass.orders.dlq";
    until("the broker reports the policy", has_policy).await;
    assert_eq!(site.program.json("status").await[0]["remark"], Value::Null);
}

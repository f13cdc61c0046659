//! RabbitMQ queues whose own dead-letter exchange leads to a queue with another name than `<queue>.dlq`.

use lapin::options::{BasicGetOptions, BasicRejectOptions};
use serde_json::{Value, json};
use windlass::topology::{ExchangeSpec, QueueSpec, Topology};

use crate::program::Program;
use crate::sites::Site;
use crate::support::rabbit::{Node, Raw};
use crate::support::until;
use crate::web::Web;

/// Gives the queue `builds` the dead-letter exchange `failed`, and lets the broker move `build-7` to `parked`.
pub(crate) async fn park_a_build(site: &Site) {
    let topology = Topology::new()
        .exchange(ExchangeSpec::direct("failed"))
        .queue(QueueSpec::classic("builds").dead_letter_exchange("failed"))
        .queue(QueueSpec::classic("parked"))
        .queue(QueueSpec::classic("other"))
        .bind("parked", "failed", "builds")
        .bind("other", "failed", "other");
    site.broker.declare(&topology).await.unwrap();
    let raw = Raw::connect(&site.url).await;
    raw.publish("builds", "build-7", b"{}").await;
    let channel = raw.channel().await;
    let got = channel.basic_get("builds".into(), BasicGetOptions::default()).await.unwrap().unwrap();
    channel.basic_reject(got.delivery.delivery_tag, BasicRejectOptions { requeue: false }).await.unwrap();
    until("it is parked", async || site.broker.stats("parked").await.unwrap().ready == 1).await;
}

#[tokio::test]
async fn the_management_api_or_the_topology_finds_the_queue_and_otherwise_the_flag_is_named() {
    let site = Site::rabbitmq().await;
    park_a_build(&site).await;
    let statuses = site.program.json("status").await;
    let rows =
        statuses.as_array().unwrap().iter().map(|status| json!([status["queue"], status["dead_letters"]]));
    assert_eq!(Value::from_iter(rows), json!([["builds", 1], ["other", 0]]));

    let declared = windlass::overview::Overview::new(&site.broker).queues(["builds"]);
    let embedded = Web::serve(windlass::dashboard::Dashboard::new(declared)).await;
    assert!(embedded.get("queue?name=builds").await.contains("build-7"));
    let plain = Program::new(&site.url);
    plain.run("dlq list builds").await.expect(3, &["--dead-letter-queue", "--admin-url"]);
    let page = Web::of_program(&plain, "dashboard builds").await.get("queue?name=builds").await;
    assert!(page.contains("--dead-letter-queue") && page.contains("--admin-url"), "{page}");

    site.broker.create_queue("builds.dlq").await.unwrap();
    let page = Web::of_program(&site.program, "dashboard").await.get("queue?name=builds").await;
    assert!(page.contains("0 dead letters") && page.contains("has sent to parked"), "{page}");
    site.broker.delete_queue("builds.dlq").await.unwrap();

    site.program.run("dlq redrive builds").await.expect(0, &["1 of 1 dead letter"]);
    assert_eq!(site.broker.browse("builds", 9).await.unwrap()[0].id(), "build-7");
}

#[tokio::test]
async fn a_retry_loop_a_delay_queue_and_a_choice_of_queues_are_not_taken_for_a_dead_letter_queue() {
    let (site, ttl) = (Site::rabbitmq().await, std::time::Duration::from_hours(1));
    let to = |queue: QueueSpec, next| queue.dead_letter_exchange("").dead_letter_routing_key(next);
    let topology = Topology::new()
        .exchange(ExchangeSpec::topic("events"))
        .exchange(ExchangeSpec::fanout("retries"))
        .exchange(ExchangeSpec::fanout("both"))
        .exchange(ExchangeSpec::topic("by-policy"))
        .queue(QueueSpec::classic("looping").dead_letter_exchange("retries"))
        .queue(QueueSpec::classic("retry").message_ttl(ttl).dead_letter_exchange("events"))
        .queue(to(QueueSpec::classic("delay").message_ttl(ttl), "work"))
        .queue(QueueSpec::classic("work"))
        .queue(QueueSpec::classic("split").dead_letter_exchange("both"))
        .queue(QueueSpec::classic("mails"))
        .queue(QueueSpec::classic("graveyard"))
        .bind("looping", "events", "order.*")
        .bind("retry", "retries", "")
        .bind("work", "both", "")
        .bind("graveyard", "both", "")
        .bind("mails", "events", "mail.*")
        .bind("graveyard", "by-policy", "mail.#");
    site.broker.declare(&topology).await.unwrap();
    let path = format!("/api/policies/{}/parking", site.url.rsplit('/').next().unwrap());
    let policy = json!({ "pattern": "^mails$", "definition": { "dead-letter-exchange": "by-policy" } });
    Node::shared().await.management().request("PUT", &path, Some(&policy)).await;

    let overview = windlass::overview::Overview::new(&site.on_call().await);
    let expected = ["delay.dlq", "looping.dlq", "graveyard", "retry.dlq", "split.dlq", "work.dlq"];
    until("only the policy leads to a dead-letter queue", async || {
        let found = Vec::from_iter(
            overview.read().await.unwrap().into_iter().flat_map(|status| status.dead_letter_queue),
        );
        assert!(found.iter().all(|name| name.ends_with(".dlq") || name == "graveyard"), "{found:?}");
        found == expected
    })
    .await;
    site.program.run("dlq purge delay --all --yes").await.expect(3, &["--dead-letter-queue"]);
}

//! Users with few permissions. The rules are those of the manual.

use std::time::Duration;

use bytes::Bytes;
use serde_json::json;
use windlass::codec::Raw;
use windlass::dead_letters::DeadLetters;
use windlass::source::{Health, Nack};
use windlass::{Broker, Context, ErrorKind, HandlerError, QueueConsumer};

use crate::steps::{
    ack_next, ack_when_ready, assert_error, assert_works, dead_letter_next, group, nack_next,
};
use crate::support::nats::Nats;
use crate::support::{Logs, bounded, log_to, receive, until};

/// The subjects to which each task publishes, if `NAME` stands for each stream that it uses.
const PUBLISH: &str = "windlass.NAME";
const DELAY: &str = "windlass.NAME.> $JS.API.STREAM.INFO.NAME";
const FIND: &str = "$JS.API.STREAM.INFO.NAME $JS.API.CONSUMER.INFO.NAME.*";
const RECEIVE: &str = "$JS.API.CONSUMER.MSG.NEXT.NAME.* $JS.ACK.>";
const BROWSE: &str = "$JS.API.STREAM.MSG.GET.NAME";
const CREATE: &str = "$JS.API.STREAM.CREATE.NAME $JS.API.CONSUMER.CREATE.NAME.windlass";

const OWN: &str = "$JS.API.STREAM.CREATE.NAME $JS.API.CONSUMER.CREATE.NAME.* $JS.API.CONSUMER.DELETE.NAME.*";
const CLAIM: &str = "windlass-claim.NAME $JS.API.STREAM.UPDATE.NAME $JS.API.STREAM.DELETE.NAME";

/// Starts a server. Each user has rules for streams. A client without a login may do anything.
async fn start(users: &[(&str, &[(&str, &str)])]) -> Nats {
    let user = |(name, rules): &(&str, &[(&str, &str)])| {
        let rules: Vec<_> = rules.iter().map(|(stream, rules)| rules.replace("NAME", stream)).collect();
        let subjects: Vec<_> = rules.iter().flat_map(|rules| rules.split(' ')).collect();
        json!({ "user": name, "password": "x", "permissions": { "publish": subjects, "subscribe": "_INBOX.>" } })
    };
    let users: Vec<_> = users.iter().map(user).chain([json!({ "user": "owner", "password": "x" })]).collect();
    Nats::with_config(&format!("no_auth_user: owner\nauthorization {{ users: {} }}", json!(users)), &[]).await
}

async fn login(nats: &Nats, user: &str) -> Broker {
    windlass::open(&format!("nats://{user}:x@{}", nats.address())).await.unwrap()
}

#[tokio::test]
async fn each_task_works_with_its_rules() {
    let (queue, dlq) = ("orders", "orders~dlq");
    let nats = start(&[
        ("creator", &[(queue, FIND), (queue, CREATE), (dlq, FIND), (dlq, CREATE)]),
        ("publisher", &[(queue, PUBLISH)]),
        ("scheduler", &[(queue, DELAY)]),
        ("consumer", &[(queue, FIND), (queue, RECEIVE), (dlq, FIND), (dlq, PUBLISH)]),
        ("inspector", &[(dlq, FIND), (dlq, BROWSE)]),
        ("operator", &[(queue, FIND), (queue, PUBLISH), (dlq, FIND), (dlq, RECEIVE), (dlq, PUBLISH)]),
    ])
    .await;
    login(&nats, "creator").await.create_queue(queue).await.unwrap();
    login(&nats, "publisher").await.publish(queue, "lamp").await.unwrap();
    if nats.plain().await.has_schedules() {
        login(&nats, "scheduler").await.publish_after(queue, "", Duration::MAX).await.unwrap();
    }
    let consumer = login(&nats, "consumer").await;
    consumer.create_queue(queue).await.unwrap();
    let source = consumer.source(queue).await.unwrap();
    nack_next(&source, Nack::retry_after(Duration::from_millis(10), "test")).await;
    dead_letter_next(&source).await;
    assert_eq!(DeadLetters::new(&login(&nats, "inspector").await, queue).list().await.unwrap().len(), 1);
    assert_eq!(DeadLetters::new(&login(&nats, "operator").await, queue).redrive().await.unwrap().done, 1);
    assert_eq!(ack_next(&source).await.body(), "lamp");
}

#[tokio::test]
async fn topics_and_claims_work_with_their_rules() {
    let (topic, queue) = ("news=topic", "mine");
    let source =
        |name, dlq| [(name, FIND), (name, RECEIVE), (name, OWN), (dlq, FIND), (dlq, CREATE), (dlq, PUBLISH)];
    let nats = start(&[
        ("publisher", &[(topic, PUBLISH), (queue, PUBLISH)]),
        ("subscriber", &source(topic, "news~dlq")),
        ("claimant", &[&source(queue, "mine~dlq")[..], &[(queue, CLAIM)]].concat()),
    ])
    .await;
    let (publisher, subscriber, claimant) =
        (login(&nats, "publisher").await, login(&nats, "subscriber").await, login(&nats, "claimant").await);
    publisher.broadcast("news", "unheard").await.unwrap();
    assert_error(publisher.subscribe("news").await, ErrorKind::Refused, "STREAM.INFO.news=topic");
    let sources = [subscriber.subscribe("news").await.unwrap(), claimant.claim(queue).await.unwrap()];
    publisher.broadcast("news", "lamp").await.unwrap();
    publisher.publish(queue, "lamp").await.unwrap();
    for source in sources {
        assert_eq!(dead_letter_next(&source).await.body(), "lamp");
        source.close().await.unwrap();
    }
}

#[tokio::test]
async fn a_publisher_that_may_not_check_the_owner_of_a_claim_warns_once() {
    let (nats, logs) = (start(&[("publisher", &[("*", PUBLISH)])]).await, Logs::default());
    let (publisher, claimant) = (login(&nats, "publisher").await, nats.broker().await);
    let _logging = log_to(logs.clone());
    for queue in ["mine", "yours"] {
        let owner = claimant.claim(queue).await.unwrap();
        publisher.publish(queue, "lamp").await.unwrap();
        assert_eq!(ack_next(&owner).await.body(), "lamp");
    }
    let text = logs.text();
    assert_eq!(logs.count("exclusive queue may be lost if its consumer crashes"), 1, "{text}");
    assert!(text.contains("WARN") && text.contains("CONSUMER.INFO.mine"), "{text}");
}

#[tokio::test]
async fn a_claim_that_may_not_update_its_stream_leaves_nothing() {
    let rules =
        [FIND, RECEIVE, OWN, "windlass-claim.NAME $JS.API.STREAM.DELETE.NAME"].map(|rule| ("mine", rule));
    let nats = start(&[("claimant", &rules)]).await;
    assert_error(
        login(&nats, "claimant").await.claim("mine").await,
        ErrorKind::Refused,
        "STREAM.UPDATE.mine",
    );
    assert_eq!(nats.plain().await.call("STREAM.NAMES", json!({})).await["total"], 0);
}

#[tokio::test]
async fn an_existing_stream_needs_no_permission_to_publish_to_it_or_to_create() {
    let (redriven, dlq) = ("ORDERS@billing", "ORDERS@billing~dlq");
    let all = [
        ("ORDERS", FIND),
        ("ORDERS", RECEIVE),
        (redriven, FIND),
        (redriven, RECEIVE),
        (dlq, FIND),
        (dlq, PUBLISH),
    ];
    let nats = start(&[("consumer", &all)]).await;
    let (plain, owner, consumer) = (nats.plain().await, nats.broker().await, login(&nats, "consumer").await);
    plain.add_stream("ORDERS", json!({})).await;
    plain.add_consumer("ORDERS", "billing", json!({})).await;
    plain.publish("orders.paid", "lamp").await;
    let refused = consumer.source_with("ORDERS", &group("billing")).await;
    let error = assert_error(
        refused,
        ErrorKind::Refused,
        "\"ORDERS@billing.dlq\" is missing, and could not be created",
    );
    assert!(error.to_string().contains("`$JS.API.STREAM.CREATE.ORDERS@billing~dlq`"), "{error}");

    owner.create_queue(redriven).await.unwrap();
    let source = consumer.source_with("ORDERS", &group("billing")).await.unwrap();
    dead_letter_next(&source).await;
    DeadLetters::new(&owner, "ORDERS").options(group("billing")).redrive().await.unwrap();
    assert_eq!(ack_next(&source).await.body(), "lamp");
}

#[tokio::test]
async fn an_error_names_the_subject_to_allow() {
    let nats = start(&[
        ("stranger", &[("other", PUBLISH)]),
        ("finder", &[("*", FIND)]),
        ("receiver", &[("*", FIND), ("*", "$JS.API.CONSUMER.MSG.NEXT.NAME.*")]),
    ])
    .await;
    let owner = nats.broker().await;
    for queue in ["orders", "other"] {
        owner.create_queue(queue).await.unwrap();
    }
    let denied = |result: windlass::Result<()>, subject: &str| {
        assert!(!assert_error(result, ErrorKind::Refused, subject).is_transient());
    };
    let stranger = login(&nats, "stranger").await;
    let (forbidden, allowed) = tokio::join!(stranger.publish("orders", ""), stranger.publish("other", ""));
    allowed.unwrap();
    denied(forbidden, "allow it to publish to `windlass.orders`");
    denied(stranger.publish("\"ä\"", "").await, "`windlass.\"ä\"`");
    denied(stranger.source("orders").await.map(drop), "`$JS.API.STREAM.INFO.orders`");

    let finder = login(&nats, "finder").await;
    denied(finder.create_queue("new").await, "`$JS.API.STREAM.CREATE.new`");
    denied(finder.browse("orders", 1).await.map(drop), "`$JS.API.STREAM.MSG.GET.orders`");
    denied(finder.source("orders").await.map(drop), "`$JS.API.CONSUMER.MSG.NEXT.orders.windlass`");

    let receiver = login(&nats, "receiver").await;
    for (queue, subject) in [("orders", "orders.windlass.>`"), ("other", "`windlass.other~dlq`")] {
        owner.publish(queue, "").await.unwrap();
        let source = receiver.source(queue).await.unwrap();
        let nack = if queue == "orders" { Nack::requeue_now("test") } else { Nack::dead_letter("test") };
        denied(source.nack(receive(&source).await.receipt, nack).await, subject);
        assert!(!owner.browse(queue, 1).await.unwrap().is_empty());
    }
}

#[tokio::test]
async fn a_permission_that_is_missing_for_a_moment_does_not_end_a_consumer() {
    let config = |denied: &str| {
        let users = "{ user: owner, password: x }, { user: worker, password: x, permissions: { DENIED } }";
        format!("no_auth_user: owner\nauthorization {{ users: [{}] }}", users.replace("DENIED", denied))
    };
    let allowed = config("publish: '>'");
    let nats = Nats::with_config(&allowed, &[]).await;
    let restart_with = async |config: &str| {
        std::fs::write(nats.file("nats.conf"), config).unwrap();
        nats.server.kill();
        nats.server.restart().await;
    };
    nats.broker().await.create_queue("orders").await.unwrap();
    let source = login(&nats, "worker").await.source("orders").await.unwrap();
    let handle = async |_: Bytes, _: Context| Ok::<_, HandlerError>(());
    let consumer = QueueConsumer::with_codec(source, Raw, handle).start().unwrap();
    for (denied, fix) in [
        ("publish: { deny: '$JS.API.CONSUMER.MSG.NEXT.>' }", "`$JS.API.CONSUMER.MSG.NEXT.orders.windlass`"),
        ("subscribe: { deny: '_INBOX.>' }", "`_INBOX.>`"),
    ] {
        restart_with(&config(denied)).await;
        until(fix, async || matches!(consumer.health(), Health::NotReady { reason } if reason.contains(fix)))
            .await;
    }
    restart_with(&allowed).await;
    let plain = nats.plain().await;
    plain.publish("windlass.orders", "lamp").await;
    until("the message is handled", async || plain.count("orders").await == 0).await;
    assert_eq!(consumer.stop().await.stats.acked, 1);
}

/// Starts a server whose user `worker` is denied the subject `nothing`, which a test can replace with another one.
async fn start_editable() -> Option<Nats> {
    let worker = "user: worker, password: x, permissions: { publish: { deny: nothing } }";
    let users = format!("{{ user: owner, password: x }}, {{ {worker} }}");
    let nats =
        Nats::with_config(&format!("no_auth_user: owner\nauthorization {{ users: [{users}] }}"), &[]).await;
    if !nats.plain().await.client.is_server_compatible(2, 11, 0) {
        crate::support::skip("a reload of this server ends JetStream, if only a flag has turned it on");
        return None;
    }
    Some(nats)
}

#[tokio::test]
async fn a_message_without_its_body_reaches_no_handler_while_the_settings_cannot_be_read() {
    let Some(nats) = start_editable().await else { return };
    let (owner, plain) = (nats.broker().await, nats.plain().await);
    owner.create_queue("orders").await.unwrap();
    let source = login(&nats, "worker").await.source("orders").await.unwrap();
    nats.edit_config("nothing", "'$JS.API.CONSUMER.INFO.>'").await;
    let edit = |headers_only| json!({ "filter_subject": "windlass.orders", "headers_only": headers_only });
    plain.add_consumer("orders", "windlass", edit(true)).await;
    owner.publish("orders", "lamp").await.unwrap();
    let refused = bounded("the error", source.receive()).await;
    assert!(assert_error(refused, ErrorKind::Unsupported, "`headers_only`").is_transient());
    plain.add_consumer("orders", "windlass", edit(false)).await;
    nats.edit_config("'$JS.API.CONSUMER.INFO.>'", "nothing").await;
    assert_eq!(ack_when_ready(&source).await.body(), "lamp");
}

#[tokio::test]
async fn a_permission_for_acks_that_is_missing_for_a_moment_does_not_end_a_consumer() {
    let Some(nats) = start_editable().await else { return };
    let owner = windlass::open(&format!("{}?lease_ms=3000", nats.url())).await.unwrap();
    owner.create_queue("orders").await.unwrap();
    let source = login(&nats, "worker").await.source("orders").await.unwrap();
    let handle = async |_: Bytes, _: Context| Ok::<_, HandlerError>(());
    let consumer = QueueConsumer::with_codec(source, Raw, handle).start().unwrap();
    nats.edit_config("nothing", "'$JS.ACK.>'").await;
    owner.publish("orders", "lamp").await.unwrap();
    until("it is reported", async || format!("{:?}", consumer.health()).contains("`$JS.ACK.")).await;
    nats.edit_config("'$JS.ACK.>'", "nothing").await;
    let plain = nats.plain().await;
    until("the message is acked", async || plain.count("orders").await == 0).await;
    until("the consumer is ready", async || consumer.health() == Health::Ready).await;
    consumer.stop().await;
}

#[tokio::test]
async fn a_missing_permission_fails_only_its_own_source_on_a_shared_connection() {
    let Some(nats) = start_editable().await else { return };
    let (owner, worker) = (nats.broker().await, login(&nats, "worker").await);
    for queue in ["orders", "mails"] {
        owner.create_queue(queue).await.unwrap();
    }
    let (orders, mails) = (worker.source("orders").await.unwrap(), worker.source("mails").await.unwrap());
    nats.edit_config("nothing", "'$JS.API.CONSUMER.MSG.NEXT.orders.*'").await;
    let (mail, ()) = tokio::join!(ack_next(&mails), async {
        let refused = bounded("the error", orders.receive()).await;
        assert_error(refused, ErrorKind::Refused, "`$JS.API.CONSUMER.MSG.NEXT.orders.windlass`");
        owner.publish("mails", "hello").await.unwrap();
    });
    assert_eq!(mail.body(), "hello");
}

#[tokio::test]
async fn replies_can_have_another_prefix() {
    let config = "authorization { users: [{ user: a, password: x, permissions: { subscribe: 'mine.>' } }] }";
    let nats = Nats::with_config(config, &[]).await;
    let url = format!("nats://a:x@{}", nats.address());
    assert_error(windlass::open(&url).await, ErrorKind::Refused, "`inbox_prefix`");
    assert_works(&windlass::open(&format!("{url}?inbox_prefix=mine")).await.unwrap(), "orders").await;
}

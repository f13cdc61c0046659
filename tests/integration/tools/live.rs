//! The live queue on each broker: its messages, its consumers, its repairs, and its health.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::sync::mpsc;
use windlass::clock::{Clock, SystemClock};
use windlass::dead_letters::{DeadLetters, Edit};
use windlass::message::HeaderValue;
use windlass::overview::{Overview, QueueMetrics};
use windlass::source::{Cause, DeadLetter, Health, Nack};
use windlass::{Context, ErrorKind, HandlerError, Message, QueueConsumer};

use crate::sites::{Site, numbered, on_each_broker, tool_on_each_broker};
use crate::support::{bounded, receive, until};
use crate::web::Web;

tool_on_each_broker!(
    waiting_messages_are_listed_and_repaired_or_the_command_is_refused,
    a_dead_letter_is_edited_and_sent_again,
    the_tools_name_the_system_and_list_the_messages_in_flight_where_the_broker_knows_them,
    a_due_retry_without_a_consumer_is_in_the_backlog,
);
on_each_broker!(a_consumer_reports_the_wait_and_the_broker_its_health);

const HOUR: Duration = Duration::from_secs(3_600);

fn column<'a>(rows: &'a Value, name: &str) -> Vec<&'a str> {
    rows.as_array().unwrap().iter().map(|row| row[name].as_str().unwrap_or("-")).collect()
}

impl Site {
    /// Publishes a message with the id `retry` to a new queue, and lets its first attempt fail.
    async fn retry(&self, queue: &str, delay: Duration) {
        self.fill(queue, [Message::new("{}").with_id("retry")]).await;
        let source = self.broker.source(queue).await.unwrap();
        let nack = Nack::retry_after(delay, Cause::new("handler_error").with_detail("no stock"));
        source.nack(receive(&source).await.receipt, nack).await.unwrap();
        source.close().await.unwrap();
    }
}

async fn waiting_messages_are_listed_and_repaired_or_the_command_is_refused(site: Site) {
    let (program, system) = (&site.program, site.broker.system());
    if system == "nats" {
        // After a whole lease, NATS would show that the retry waits.
        windlass::open(&format!("{}?lease_ms=600000", site.url))
            .await
            .unwrap()
            .create_queue("live")
            .await
            .unwrap();
    }
    site.retry("live", HOUR).await;
    if site.name() == "amqp10" {
        site.status_until("live", "the retry is reported", |status| status["delayed"] == 1).await;
    }
    site.fill("live", numbered(3)).await;
    let is_old_nats =
        system == "nats" && std::env::var("NATS_VERSION").is_ok_and(|version| version == "2.10");
    let has_delays = system != "kafka" && !site.url.starts_with("amqp10") && !is_old_nats;
    let delayed = program.run("publish live {} --id later --delay 10m").await;
    delayed.expect(if has_delays { 0 } else { 1 }, &[if has_delays { "1 message" } else { "delay" }]);
    if is_old_nats {
        assert_eq!(column(&program.json("messages list live").await, "id"), ["0", "1", "2"]);
        return empty(&site).await;
    }
    site.status_until("live", "three are ready", |status| status["ready"] == 3).await;

    if ["rabbitmq", "aws_sqs"].contains(&system) {
        program.run("messages list live").await.expect(1, &["without delivering it"]);
        program
            .run("messages run-now live --id retry --yes")
            .await
            .expect(1, &["cannot change or delete individual"]);
        program
            .run("messages delete live --id 1 --yes")
            .await
            .expect(1, &["cannot change or delete individual"]);
    } else {
        let mut ready = program.json("messages list live --ready").await;
        ready.as_array_mut().unwrap().sort_by_key(|row| row["id"].to_string());
        assert_eq!(column(&ready, "id"), ["0", "1", "2"]);
        assert!(column(&ready, "due_at").iter().all(|time| time.starts_with("20")), "{ready}");
        let (delayed, text) =
            (program.json("messages list live --delayed").await, program.run("messages list live").await);
        match system {
            // It counts a retry as in flight.
            "nats" => assert_eq!(column(&delayed, "id"), ["later"]),
            "kafka" => assert_eq!(column(&delayed, "id"), ["retry"]),
            _ => assert_eq!(column(&delayed, "id"), ["later", "retry"]),
        }
        text.expect(0, if system == "nats" { &["in 9m"] } else { &["in 59m", "no stock"] });
        assert!(
            !delayed.to_string().contains("last-error") && !delayed.to_string().contains("Nats-"),
            "{delayed}"
        );
        program.run("messages peek live --body-contains :_2").await.expect(0, &[r#"{"number": 2}"#]);
    }
    match system {
        "kafka" => {
            for command in ["messages run-now live", "messages delete live --id 1", "empty live"] {
                program.run(&format!("{command} --yes")).await.expect(1, &["--reset-offsets"]);
            }
        }
        "rabbitmq" | "aws_sqs" => empty(&site).await,
        _ => {
            change_single_messages(&site).await;
            empty(&site).await;
        }
    }
    program.run("delete live --dry-run").await.expect(0, &["would be deleted"]);
    program.run("delete live").await.expect(4, &["Delete the queue live with", "nothing deleted"]);
    program.feed("delete live", "y\n").await.expect(0, &["queue live deleted"]);
    until("the queue is gone", async || program.run("delete live --dry-run").await.code == 3).await;
}

async fn change_single_messages(site: &Site) {
    let (program, is_nats) = (&site.program, site.broker.system() == "nats");
    program.run("messages delete live --id 1 --dry-run").await.expect(0, &["1 message would be deleted"]);
    program
        .run("messages delete live --id 1")
        .await
        .expect(4, &["Delete 1 message matching the filter from live?", "nothing deleted"]);
    program.feed("messages delete live --id 1", "y\n").await.expect(0, &["1 message deleted"]);
    program.run("publish live {} --id never --delay 1h").await.expect(0, &[]);
    assert_eq!(program.json("messages delete live --id never --yes").await["deleted"], 1);

    let source = site.broker.source("live").await.unwrap();
    for id in ["0", "2"] {
        let delivery = receive(&source).await;
        assert_eq!(delivery.message.id(), id);
        source.ack(delivery.receipt).await.unwrap();
    }
    // The source is idle now, and must notice the change.
    let expected = if is_nats { &[("later", 1)][..] } else { &[("later", 1), ("retry", 2)] };
    assert_eq!(program.json("messages run-now live --yes").await["made_ready"], expected.len());
    let mut found = Vec::new();
    for _ in expected {
        let delivery = receive(&source).await;
        assert!(
            !delivery
                .message
                .headers()
                .names()
                .any(|name| name.contains("error") || name.starts_with("Nats-"))
        );
        found.push((delivery.message.id().to_owned(), delivery.message.attempt()));
        source.ack(delivery.receipt).await.unwrap();
    }
    found.sort();
    assert_eq!(Vec::from_iter(found.iter().map(|(id, attempt)| (&**id, *attempt))), expected);
    source.close().await.unwrap();
    program
        .run("messages list live")
        .await
        .expect(0, &[if is_nats { "retries may be waiting" } else { "no waiting messages" }]);
    site.fill("live", numbered(1_203)).await;
    site.broker.publish_after("live", "{}", HOUR).await.unwrap();
}

async fn empty(site: &Site) {
    let program = &site.program;
    let count = program.json("empty live --dry-run").await["deleted"].clone();
    assert!(count.as_u64() >= Some(3), "{count}");
    program.run("empty live").await.expect(4, &["Empty live and delete", "nothing deleted"]);
    assert_eq!(program.json("empty live --yes").await["deleted"], count);
    let is_empty = |status: &Value| status["ready"] == 0 && status["delayed"].as_u64().unwrap_or(0) == 0;
    site.status_until("live", "the queue is empty", is_empty).await;
}

async fn a_dead_letter_is_edited_and_sent_again(site: Site) {
    let (program, with_coupon) = (&site.program, |message: Message| message.with_header("coupon", "old"));
    site.fail("typos", numbered(3).into_iter().map(with_coupon).collect(), |_| Cause::new("validation"))
        .await;
    site.expect_counts("typos", 0, 3).await;
    program.run("dlq edit typos --set-body {} --yes").await.expect(2, &["several dead letters match"]);
    let edit =
        r#"dlq edit typos --id 1 --set-body {"item":"lamp"} --set-header fixed=yes --remove-header coupon"#;
    program.run(&format!("{edit} --dry-run")).await.expect(0, &["would be edited"]);
    program.run(edit).await.expect(4, &["Redrive 1 to typos with these changes?", "nothing redriven"]);
    program.feed(edit, "y\n").await.expect(0, &["1 edited and redriven"]);
    site.expect_counts("typos", 1, 2).await;

    let source = site.broker.source("typos").await.unwrap();
    let message = receive(&source).await.message;
    assert_eq!((message.id(), &message.body()[..], message.attempt()), ("1", &br#"{"item":"lamp"}"#[..], 1));
    let header = |name| message.headers().get(name).and_then(|value| value.as_str());
    assert_eq!((header("fixed"), header("coupon"), DeadLetter::of(&message)), (Some("yes"), None, None));
    assert!(
        !message.headers().names().any(|name| name.contains("death") || name.contains("dead")),
        "{message:?}"
    );
}

async fn the_tools_name_the_system_and_list_the_messages_in_flight_where_the_broker_knows_them(site: Site) {
    let mut queues = vec!["running"];
    if ["postgres", "sqlite", "redis"].contains(&site.name()) {
        site.broker.create_keyed_queue("keyed", 1).await.unwrap();
        queues.push("keyed");
    }
    for queue in queues {
        site.fill(queue, [Message::new("{}").with_id("job-7").with_key("a")]).await;
        let source = site.broker.source(queue).await.unwrap();
        let _held = receive(&source).await;
        let web = Web::of_program(&site.program, &format!("dashboard {queue}")).await;
        let page = web.until(&format!("queue?name={queue}"), r#"class="tabs""#).await;
        let location = site
            .url
            .split(['?', '&'])
            .next()
            .unwrap()
            .split_once("://")
            .unwrap()
            .1
            .rsplit('@')
            .next()
            .unwrap();
        let location = if site.name() == "sqlite" { "/queue.db" } else { location };
        assert!(
            page.contains(location) && !page.contains("guest") && !page.contains("test:"),
            "{location}: {page}"
        );
        let lists = !["rabbitmq", "aws_sqs"].contains(&site.broker.system());
        let knows = lists && site.name() != "kafka";
        assert_eq!([page.contains("list=ready"), page.contains("In flight</a>")], [lists, knows]);
        let listed = site.program.run(&format!("messages list {queue} --in-flight")).await;
        if knows {
            listed.expect(0, &["job-7"]);
            assert_eq!(listed.output.contains("at most"), site.name() != "bullmq");
            assert!(web.get(&format!("messages?name={queue}&list=in-flight")).await.contains("job-7"));
            assert!(
                web.get(&format!("message?name={queue}&list=in-flight&id=job-7"))
                    .await
                    .contains("In flight for")
            );
            site.program
                .run(&format!("messages delete {queue} --in-flight --id job-7 --yes"))
                .await
                .expect(1, &["is in flight"]);
        } else {
            listed.expect(1, &["list messages"]);
        }
        source.close().await.unwrap();
    }
}

async fn a_due_retry_without_a_consumer_is_in_the_backlog(site: Site) {
    let system = site.broker.system();
    site.retry("stranded", Duration::from_secs(2)).await;
    let web = Web::of_program(&site.program, "metrics stranded").await;
    let gauge = format!(r#"windlass_queue_backlog_messages{{system="{system}",queue="stranded"}} 1"#);
    // The others keep the retry in flight.
    if !["nats", "aws_sqs"].contains(&system) {
        site.status_until("stranded", "the retry is due", |status| status["ready"] == 1).await;
    }
    assert!(
        web.until("metrics", &gauge).await.contains(&format!("windlass_broker_up{{system=\"{system}\"}} 1"))
    );

    // Only some brokers remember a consumer that has left, so this queue has never had one.
    site.fill("abandoned", numbered(1)).await;
    if system != "aws_sqs" {
        let status =
            site.status_until("abandoned", "it stands out", |status| status["stuck"] == "no_consumer").await;
        assert_eq!(status["has_consumers"], false);
        site.program.run("status abandoned").await.expect(0, &["STUCK: no consumer"]);
    }
    let source = site.broker.source("abandoned").await.unwrap();
    let _held = receive(&source).await;
    let is_known = !["nats", "aws_sqs"].contains(&system);
    let is_seen =
        |status: &Value| (!is_known || status["has_consumers"] == true) && status["stuck"].is_null();
    let status = site.status_until("abandoned", "its consumer is seen", is_seen).await;
    assert_eq!(
        status["oldest_unfinished_seconds"].is_u64(),
        !["rabbitmq", "aws_sqs"].contains(&system),
        "{status}"
    );
    source.close().await.unwrap();
}

async fn a_consumer_reports_the_wait_and_the_broker_its_health(site: Site) {
    let since = |time| SystemClock.wall().duration_since(time).unwrap();
    let start = SystemClock.wall();
    site.fill("timed", [Message::new("7")]).await;
    let (published, (report, mut events)) = (SystemClock.wall(), mpsc::unbounded_channel());
    let source = site.broker.source("timed").await.unwrap();
    let (least, handle) = (since(published), async |_: u32, _: Context| Ok::<_, HandlerError>(()));
    let consumer = QueueConsumer::new(source, handle)
        .on_event(move |event| report.send(event.waited).unwrap())
        .start()
        .unwrap();
    let waited = bounded("the message is handled", events.recv()).await.unwrap().expect("a known wait");
    let margin = Duration::from_secs(1);
    assert!(least <= waited + margin && waited <= since(start) + margin, "{waited:?}");
    consumer.stop().await;

    let becomes = async |is_ready| {
        until("the health changes", async || (site.broker.health().await == Health::Ready) == is_ready).await
    };
    becomes(true).await;
    if let Some(server) = &site.server {
        server.freeze();
        let health = site.broker.health().await;
        assert!(matches!(health, Health::NotReady { .. }), "{health:?}");
        server.thaw();
        becomes(true).await;
    }
    site.broker.close().await.unwrap();
    assert_eq!(site.broker.health().await, Health::Closed);
}

#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn taking_one_of_3000_dead_letters_leaves_the_others_in_their_place() {
    for site in [Site::postgres().await, Site::sqlite().await, Site::redis().await] {
        site.fail("orders", numbered(3_000), |_| Cause::new("terminal")).await;
        // A dead letter that has moved is ready from a later time.
        let places = async || {
            let waiting =
                windlass::live::WaitingMessages::new(&site.broker, "orders.dlq").list().await.unwrap();
            Vec::from_iter(
                waiting.into_iter().map(|waiting| (waiting.message.id().to_owned(), waiting.due_at)),
            )
        };
        let mut expected = places().await;
        assert_eq!(expected.iter().filter(|(_, due_at)| due_at.is_some()).count(), 3_000);
        let purged = site.program.json("dlq purge orders --id 2500 --yes").await;
        assert_eq!(purged, json!({ "total": 3_000, "deleted": 1, "kept": 2_999, "foreign": 0 }));
        site.program.feed("dlq purge orders --id 2000", "y\n").await.expect(0, &["1 of 2999"]);
        assert_eq!(DeadLetters::new(&site.broker, "orders").id("1500").redrive().await.unwrap().done, 1);
        expected.retain(|(id, _)| !["2500", "2000", "1500"].contains(&&**id));
        assert!(places().await == expected, "the others have moved on {}", site.broker.system());
        site.expect_counts("orders", 1, 2_997).await;
    }
}

#[tokio::test]
async fn a_stream_with_other_readers_is_listed_and_not_changed() {
    let (redis, nats) = (Site::redis().await, crate::support::nats::Nats::start().await);
    redis.fill("events", numbered(2)).await;
    let plain = crate::support::redis::plain(redis.server.as_ref().unwrap()).await;
    crate::support::redis::run::<()>(&plain, "XGROUP CREATE events audit 0").await;
    let plain = nats.plain().await;
    plain.add_stream("events", json!({ "subjects": ["events"] })).await;
    plain.add_consumer("events", "audit", json!({})).await;
    for _ in 0..2 {
        plain.publish("events", "{}").await;
    }
    for program in [&redis.program, &crate::program::Program::new(&nats.url())] {
        for command in ["empty events", "messages delete events --ready"] {
            program.run(&format!("{command} --group audit --yes")).await.expect(1, &["another application"]);
        }
        assert_eq!(program.json("messages list events --group audit").await.as_array().unwrap().len(), 2);
    }
}

#[tokio::test]
async fn the_metrics_have_no_counts_while_the_broker_is_down() {
    let site = Site::redis().await;
    site.fill("orders", numbered(7)).await;
    let (server, web) = (site.server.as_ref().unwrap(), Web::of_program(&site.program, "metrics").await);
    let ready = r#"windlass_queue_ready_messages{system="redis",queue="orders"} 7"#;
    assert!(web.get("metrics").await.contains(ready));
    assert!(Web::of_program(&site.program, "dashboard").await.get("metrics").await.contains(ready));
    assert_eq!(web.send(reqwest::Method::GET, "overview", &[]).await.status(), 404);
    server.freeze();
    let text = web.until("metrics", r#"windlass_broker_up{system="redis"} 0"#).await;
    assert!(!text.contains("orders"), "{text}");
    server.thaw();
    web.until("metrics", ready).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn of_two_edits_in_place_only_one_wins_and_a_failed_one_keeps_the_dead_letter() {
    for site in [Site::postgres().await, Site::sqlite().await, Site::redis().await] {
        site.fail("races", numbered(20), |_| Cause::new("validation")).await;
        site.expect_counts("races", 0, 20).await;
        let edit = async |id: u32, body: &'static str| {
            let letters = DeadLetters::new(&site.broker, "races").id(id.to_string());
            letters.edit(Edit::default().with_body(body)).redrive().await
        };
        for id in 0..19 {
            let (one, other) = tokio::join!(edit(id, "1"), edit(id, "2"));
            assert_eq!(one.unwrap().done + other.unwrap().done, 1, "{}", site.url);
        }
        site.expect_counts("races", 19, 1).await;

        site.program
            .run("delete races.dlq --dry-run")
            .await
            .expect(0, &["this queue holds the dead letters of"]);
        site.broker.delete_queue("races").await.unwrap();
        assert_eq!(edit(19, "1").await.unwrap_err().kind(), ErrorKind::Unroutable);
        site.broker.create_queue("races").await.unwrap();
        assert_eq!(edit(19, "1").await.unwrap().done, 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mistyped_group_gets_a_remark() {
    for (site, text) in
        [(Site::redis().await, "existing groups: windlass"), (Site::kafka().await, "set the `group` option")]
    {
        site.fill("remarks", numbered(1)).await;
        let status = site.program.run("status remarks --group biling").await;
        status.expect(
            0,
            &["remarks: these counts may be misleading, because the selected consumer group has never", text],
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_kafka_group_that_starts_at_the_end_has_no_backlog_until_its_first_consumer() {
    let site = Site::kafka().await;
    site.fill("from_the_end", numbered(1)).await;
    let broker = windlass::open(&format!("{}&auto.offset.reset=latest", site.url)).await.unwrap();
    let overview = Overview::new(&broker).queues(["from_the_end"]);
    assert!(overview.read().await.unwrap()[0].remark().unwrap().contains("no commit"));
    let has_backlog =
        async || QueueMetrics::new(overview.clone()).render().await.contains("backlog_messages{");
    assert!(!has_backlog().await);
    broker.source("from_the_end").await.unwrap().close().await.unwrap();
    until("the backlog is known", has_backlog).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edit_reads_its_file_like_a_publish() {
    let site = Site::sqlite().await;
    site.fail("orders", vec![Message::new("{}").with_header("coupon", HeaderValue::Null)], |_| {
        Cause::new("validation")
    })
    .await;
    assert_eq!(site.program.json("dlq peek orders").await[0]["headers"].get("coupon"), Some(&Value::Null));
    let edit = "dlq edit orders --file /dev/stdin --yes";
    site.program.feed(edit, b"{\"item\": \"gr\xf6\xdfe\"}").await.expect(2, &["save it as UTF-8"]);
    site.program.feed(edit, b"\xff\xfe{\0}").await.expect(2, &["not valid UTF-16"]);
    site.program.feed(edit, b"\xff\xfe[\x007\0]\0").await.expect(0, &["edited and redriven"]);
    assert_eq!(site.broker.browse("orders", 1).await.unwrap()[0].body(), "[7]");
}

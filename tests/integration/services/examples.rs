//! Runs the examples as their readers do.

use std::future::ready;
use std::process::Stdio;
use std::sync::OnceLock;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use windlass::clock::{Clock, SystemClock};
use windlass::{Broker, Context, HandlerError, Message, QueueConsumer};

use crate::support::Server;
use crate::support::rabbit::Node;
use crate::support::{bounded, until};

/// Returns the command that runs an example.
pub(crate) fn example(name: &str) -> Command {
    let mut example = Command::new(crate::support::built::example(name));
    example.kill_on_drop(true);
    example
}

/// Removes the delay from the line of a retry, because it has jitter.
fn without_delay(line: &str) -> String {
    match line.split_once("retry in ") {
        Some((start, rest)) => format!("{start}retry {}", rest.split_once(' ').unwrap().1),
        None => line.to_owned(),
    }
}

/// Runs an example until it has printed these lines in any order, and stops it with SIGTERM. Returns its later output.
async fn run_until_sigterm(name: &str, broker_url: &str, expected: &[&str]) -> String {
    let mut command = example(name);
    command
        .env("BROKER_URL", broker_url)
        .env("AWS_ACCESS_KEY_ID", "test")
        .env("AWS_SECRET_ACCESS_KEY", "test");
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut next = async || bounded("the next line", lines.next_line()).await.unwrap();
    assert_eq!(next().await.unwrap(), "Press Ctrl-C to stop.");
    let mut events = Vec::new();
    while events.len() < expected.len() {
        events.push(without_delay(&next().await.unwrap()));
    }
    events.sort();
    assert_eq!(events, expected);
    crate::support::processes::terminate(child.id().unwrap());
    let mut rest = String::new();
    while let Some(line) = next().await {
        rest += &line;
    }
    assert!(bounded("the end", child.wait()).await.unwrap().success());
    rest
}

async fn run_consumers(broker_url: &str) {
    let broker = windlass::open(&broker_url.replace("sqs://", "sqs://test:test@")).await.unwrap();
    tokio::join!(run_quickstart_and_loop(broker_url, &broker), outlast_an_outage(&broker));
}

/// Runs the service of the README, whose dependency is down for the first 10 s.
async fn outlast_an_outage(broker: &Broker) {
    broker.create_queue("shipments").await.unwrap();
    for order in 0..10 {
        broker.publish("shipments", Message::json(&order).unwrap()).await.unwrap();
    }
    let back_at = OnceLock::new();
    let ship = move |_: u64, _: Context| {
        let is_down =
            SystemClock.now() < *back_at.get_or_init(|| SystemClock.now() + Duration::from_secs(10));
        ready(if is_down { Err(HandlerError::failed("the warehouse is closed")) } else { Ok(()) })
    };
    let source = broker.source("shipments").await.unwrap();
    let consumer = QueueConsumer::new(source, ship).max_concurrent(16).start().unwrap();
    until("each order has ended", async || consumer.stats().acked + consumer.stats().dead_lettered == 10)
        .await;
    let stats = consumer.stop().await.stats;
    assert!(stats.acked == 10 && stats.retried >= 10, "{stats:?}");
    assert_eq!(broker.stats("shipments.dlq").await.unwrap().ready, 0);
}

/// Runs the quickstart and the plain loop, which have bad messages among good ones.
async fn run_quickstart_and_loop(broker_url: &str, broker: &Broker) {
    let events = [
        "orders desk attempt 1: failed -> retry (handler_error: the warehouse is closed)",
        "orders desk attempt 2: done -> ack",
        "orders gift attempt 1: terminal -> dead-letter (terminal: nothing to ship)",
        "orders lamp attempt 1: done -> ack",
    ];
    let settlements = [
        "desk attempt 1: retry (handler_error: the bank is closed)",
        "desk attempt 2: ack",
        "gift attempt 1: dead-letter (terminal: nothing to bill)",
        "lamp attempt 1: ack",
    ];
    assert_eq!(run_until_sigterm("quickstart", broker_url, &events).await, "2 acked, 1 dead-lettered");
    assert_eq!(run_until_sigterm("plain_loop", broker_url, &settlements).await, "");
    if broker_url == "memory:" {
        return;
    }
    // The loop never sees the invalid message, so only the broker can show its end.
    until("two invoices are dead-lettered, and none is left", async || {
        let (left, dead) =
            (broker.stats("invoices").await.unwrap(), broker.stats("invoices.dlq").await.unwrap());
        (left.ready + left.in_flight.unwrap_or(0), dead.ready) == (0, 2)
    })
    .await;
}

#[tokio::test]
async fn the_first_programs_run_in_memory() {
    run_consumers("memory:").await;
}

#[tokio::test]
async fn the_first_service_outlasts_an_outage_on_sqlite() {
    let file = crate::support::sqlite::File::new();
    outlast_an_outage(&file.open("").await).await;
}

#[tokio::test]
async fn the_first_programs_run_on_rabbitmq() {
    run_consumers(&Node::shared().await.uri()).await;
}

#[tokio::test]
async fn the_first_programs_run_on_amqp10() {
    let node = Node::shared().await;
    node.add_vhost("examples").await;
    run_consumers(&format!("amqp10://guest:guest@127.0.0.1:{}/examples", node.amqp_port())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_programs_run_on_kafka() {
    run_consumers(&crate::support::kafka::Kafka::shared().await.url("examples")).await;
}

#[tokio::test]
async fn the_first_programs_run_on_postgresql() {
    let server = Server::start("POSTGRES_SERVER", &[]).await;
    run_consumers(&format!("postgres://postgres@127.0.0.1:{}/postgres", server.port())).await;
}

#[tokio::test]
async fn a_handler_acks_in_its_transaction() {
    let server = Server::start("POSTGRES_SERVER", &[]).await;
    let mut exactly_once = example("exactly_once");
    exactly_once.env("BROKER_URL", format!("postgres://postgres@127.0.0.1:{}/postgres", server.port()));
    let mut exactly_once = exactly_once.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(exactly_once.stdout.take().unwrap()).lines();
    for expected in ["Press Ctrl-C to stop.", "balance: 250"] {
        let line = bounded("the next line", lines.next_line()).await.unwrap();
        assert_eq!(line.as_deref(), Some(expected));
    }
}

#[tokio::test]
async fn a_handler_with_an_inbox_skips_a_duplicate_and_its_parcel_is_relayed() {
    let server = Server::start("POSTGRES_SERVER", &[]).await;
    let url = format!("postgres://postgres@127.0.0.1:{}/postgres", server.port());
    let connect = async || tokio_postgres::connect(&url, tokio_postgres::NoTls).await.ok();
    let (client, connection) = crate::support::until_some("the server is ready", connect).await;
    tokio::spawn(connection);

    let output = bounded("the example", example("inbox").env("DATABASE_URL", &url).output()).await.unwrap();
    assert!(output.status.success(), "{output:?}");
    let printed = String::from_utf8(output.stdout).unwrap();
    assert_eq!(printed, "skipped a duplicate of the lamp\nto ship: \"lamp\"\n");
    assert_eq!(client.query("SELECT FROM orders", &[]).await.unwrap().len(), 1);
    assert_eq!(client.query("SELECT FROM windlass.messages", &[]).await.unwrap().len(), 0);
}

#[tokio::test]
async fn the_orders_of_the_quickstart_survive_its_kill_in_a_file() {
    let file = crate::support::sqlite::File::new();
    let run_until = async |last: &str| {
        let mut quickstart = example("quickstart");
        quickstart.env_remove("BROKER_URL").current_dir(file.folder()).stdout(Stdio::piped());
        let mut quickstart = quickstart.spawn().unwrap();
        let mut lines = BufReader::new(quickstart.stdout.take().unwrap()).lines();
        while !bounded(last, lines.next_line()).await.unwrap().unwrap().contains(last) {}
        let process = quickstart.id().unwrap();
        quickstart.kill().await.unwrap();
        process
    };
    let killed = run_until("gift attempt 1").await;
    assert_eq!(file.open("").await.stats("orders.dlq").await.unwrap().ready, 1);
    file.execute("UPDATE windlass_messages SET due_at = due_at - delay");
    run_until(&format!("sofa-{killed} attempt 1: done")).await;
}

#[tokio::test]
async fn the_first_programs_run_on_redis() {
    let server = Server::start("REDIS_SERVER", &[]).await;
    run_consumers(&format!("redis://127.0.0.1:{}", server.port())).await;
}

#[tokio::test]
async fn the_first_programs_run_on_bullmq() {
    let server = Server::start("REDIS_SERVER", &[]).await;
    run_consumers(&format!("bullmq://127.0.0.1:{}", server.port())).await;
}

#[tokio::test]
async fn the_first_programs_run_on_nats() {
    let server = Server::start("NATS_SERVER", &[]).await;
    run_consumers(&format!("nats://127.0.0.1:{}", server.port())).await;
}

#[tokio::test]
async fn the_first_programs_run_on_amazon_sqs() {
    let server = Server::start("SQS_SERVER", &[]).await;
    run_consumers(&format!("sqs://eu-central-1?endpoint=http://127.0.0.1:{}", server.port())).await;
}

#[tokio::test]
async fn the_example_of_the_dashboard_shows_traffic_without_a_broker() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let mut dashboard =
        example("dashboard").env("DASHBOARD_ADDRESS", "127.0.0.1:0").stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(dashboard.stdout.take().unwrap()).lines();
    let line = bounded("the address", lines.next_line()).await.unwrap().unwrap();
    until("a dead letter is shown", async || {
        let mut socket = tokio::net::TcpStream::connect(line.split('/').nth(2).unwrap()).await.unwrap();
        let token = line.split(['=', ' ']).nth(2).unwrap();
        let request = format!("GET /queue?name=orders HTTP/1.0\r\nAuthorization: Bearer {token}\r\n\r\n");
        socket.write_all(request.as_bytes()).await.unwrap();
        let mut page = String::new();
        socket.read_to_string(&mut page).await.unwrap();
        page.contains("the card was declined")
    })
    .await;
}

/// Runs an example that ends by itself. Returns its output.
async fn run_example(name: &str) -> String {
    let output = bounded(name, example(name).output()).await.unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test]
async fn the_other_examples_run() {
    let printed = run_example("pipeline").await;
    assert_eq!(printed, "shipping the lamp of order-7\nshipping the desk of order-7\n");
    let printed = run_example("orders").await;
    assert!(printed.ends_with("to ship: \"lamp\"\n"), "{printed}");
    let printed = run_example("dead_letters").await;
    assert!(
        printed.starts_with("a: terminal: no contract for 250 cents\nb: validation:input: "),
        "{printed}"
    );
    assert!(printed.ends_with("1 of 2 redriven\n"), "{printed}");
}

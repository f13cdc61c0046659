//! Records in the CLI and the dashboard.

use std::future::ready;

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::Command;
use windlass::codec::RecordViewer;
use windlass::dashboard::Dashboard;
use windlass::overview::Overview;
use windlass::{Broker, Context, HandlerError, Message, Queue, QueueConsumer};

use crate::server::{Server, failure};
use crate::support::sqlite::File;
use crate::support::{bounded, built, serve, until};
use crate::{framed, gzipped, record, tombstone, with_key};

/// The queue `orders`, which has one message both as a dead letter and as a waiting one.
struct Orders {
    database: File,
    broker: Broker,
}

impl Orders {
    async fn with(message: Message) -> Self {
        let message = message.with_id("one");
        let database = File::new();
        let broker = windlass::open(&database.url()).await.unwrap();
        broker.create_queue("orders").await.unwrap();
        broker.publish("orders", message.clone()).await.unwrap();
        let handler = |_: bool, _: Context| ready(Ok::<_, HandlerError>(()));
        let consumer =
            QueueConsumer::open(&broker, &Queue::new("orders"), handler).await.unwrap().start().unwrap();
        until("the dead letter", || async { broker.stats("orders.dlq").await.unwrap().ready == 1 }).await;
        consumer.stop().await;
        broker.publish("orders", message).await.unwrap();
        Self { database, broker }
    }

    /// Runs the CLI, and returns all its output.
    async fn cli(&self, line: &str, variables: &[(&str, &str)]) -> String {
        let mut command = Command::new(built::cli());
        command.env_clear().env("WINDLASS_URL", self.database.url()).envs(variables.iter().copied());
        let output =
            bounded("the CLI", command.args(line.split(' ')).kill_on_drop(true).output()).await.unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    }

    async fn json(&self, variables: &[(&str, &str)]) -> Value {
        serde_json::from_str::<Value>(&self.cli("dlq peek orders --json", variables).await).unwrap()[0].take()
    }

    fn dashboard(&self) -> Dashboard {
        Dashboard::new(Overview::new(&self.broker).queues(["orders"])).behind_own_login()
    }
}

async fn page(dashboard: Dashboard, path: &str) -> String {
    let url = serve(dashboard.router().unwrap()).await;
    let mut stream = TcpStream::connect(url.trim_start_matches("http://")).await.unwrap();
    let request = format!("GET /{path}?name=orders&id=one HTTP/1.0\r\nHost: localhost\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut page = String::new();
    bounded("the page", stream.read_to_string(&mut page)).await.unwrap();
    page.replace("&#34;", "\"").replace("&quot;", "\"")
}

#[track_caller]
fn assert_shows(output: &str, part: &str) {
    assert!(Vec::from_iter(output.split_whitespace()).join(" ").contains(part), "{output}");
}

#[tokio::test]
async fn the_schema_id_is_shown_without_a_registry() {
    let orders = Orders::with(record("avro")).await;
    assert_shows(&page(orders.dashboard(), "letter").await, "<dt>Schema id</dt><dd>1</dd>");
    let output = orders.cli("dlq peek orders", &[]).await;
    assert_shows(&output, "schema id 1");
    assert_shows(&output, "`--registry-url`");
    assert_eq!(orders.json(&[]).await["decoded"], json!({ "schema_id": "1" }));
}

#[tokio::test]
async fn the_cli_shows_bodies_and_keys_as_json() {
    let server = Server::start().await;
    let variables = [("WINDLASS_REGISTRY_URL", &*server.url), ("WINDLASS_REGISTRY_HEADERS", "X-Team: shop")];
    let orders = Orders::with(gzipped(record("avro"))).await;
    for line in ["dlq peek orders", "messages peek orders", "messages list orders"] {
        assert_shows(&orders.cli(line, &variables).await, r#"{"item":"lamp","count":2}"#);
    }
    assert_eq!(server.state().headers["x-team"], "shop");
    let mut expected = orders.json(&[]).await;
    expected["decoded"]["value"] = json!({ "item": "lamp", "count": 2 });
    assert_eq!(orders.json(&variables).await, expected);

    let orders = Orders::with(with_key(tombstone(), &record("avro"))).await;
    assert_shows(&orders.cli("dlq peek orders", &variables).await, r#"key {"item":"lamp","count":2}"#);
    assert_eq!(orders.json(&variables).await["decoded_key"], expected["decoded"]);
}

#[tokio::test]
async fn the_cli_does_not_indent_a_huge_record() {
    let server = Server::start().await;
    let id = server.state().add("own", json!({ "schema": "{}", "schemaType": "JSON" }));
    let zeros = json!(vec![0; 600_000]).to_string();
    let orders = Orders::with(gzipped(framed(id, zeros.as_bytes()))).await;
    let shown = orders.json(&[("WINDLASS_REGISTRY_URL", &server.url)]).await;
    assert_eq!(shown["decoded"]["error"], "the JSON exceeds 1 MiB; omit `--json` to see the record");
}

#[tokio::test]
async fn the_cli_shows_why_a_record_is_not_decoded_and_no_password() {
    let server = Server::start().await;
    let orders = Orders::with(framed(1, b"\x7e")).await;
    let line = format!("dlq peek orders --registry-url {}", server.url);
    assert_shows(&orders.cli(&line, &[]).await, "failed to decode Avro with schema 1: at `item`");
    server.state().reply = Some(failure(500, "s3cr3t"));
    for (output, part) in [
        (orders.cli(&line, &[("WINDLASS_REGISTRY_HEADERS", "X-Key: s3cr3t")]).await, "replied 500"),
        (orders.cli(&line, &[("WINDLASS_REGISTRY_HEADERS", "s3cr3t")]).await, "`Name: value`"),
        (orders.cli(&line.replace("//", "//me:s3cr3t@"), &[]).await, "WINDLASS_REGISTRY_URL"),
    ] {
        assert!(output.contains(part) && !output.contains("s3cr3t"), "{output}");
    }
}

#[tokio::test]
async fn the_dashboard_shows_bodies_and_keys_as_json_or_the_cause() {
    let server = Server::start().await;
    let orders = Orders::with(with_key(record("avro"), &record("avro"))).await;
    let dashboard = orders.dashboard().record_viewer(RecordViewer::new(&server.registry()).unwrap());
    for path in ["letter", "message"] {
        let page = page(dashboard.clone(), path).await;
        assert_shows(&page, r#"{ "item": "lamp", "count": 2 }"#);
        assert_shows(&page, r#"<dt>Key</dt><dd>{"item":"lamp","count":2}"#);
    }
    assert_shows(&page(dashboard, "messages").await, "(schema 1, 11 bytes)");
    server.state().reply = Some(failure(503, "down"));
    let dashboard = orders.dashboard().record_viewer(RecordViewer::new(&server.registry()).unwrap());
    assert_shows(&page(dashboard, "letter").await, "replied 503");
}

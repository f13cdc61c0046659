//! Topologies from the definitions that RabbitMQ exports.

use serde_json::{Value, json};
use windlass::ErrorKind;
use windlass::memory::MemoryBroker;
use windlass::topology::{BindingSpec, Definitions, ExchangeSpec, QueueSpec, Topology};

use super::assert_fails;

fn read(export: &Value, virtual_host: Option<&str>) -> windlass::Result<Definitions> {
    Definitions::from_json(export.to_string(), virtual_host)
}

fn binding(source: &str, kind: &str, destination: &str) -> Value {
    json!({
        "vhost": "shop", "source": source, "destination_type": kind, "destination": destination,
        "routing_key": "k", "arguments": {},
    })
}

fn whole_broker() -> Value {
    json!({
        "rabbit_version": "4.3.6",
        "users": [{ "name": "ada", "password_hash": "secret" }],
        "vhosts": [{ "name": "/" }, { "name": "shop" }],
        "topic_permissions": [],
        "parameters": [{ "vhost": "shop", "value": { "src-uri": "amqp://ada:secret@old" } }],
        "policies": [{ "vhost": "shop", "name": "limits" }, { "vhost": "/", "name": "limits" }],
        "exchanges": [
            { "vhost": "shop", "name": "events", "type": "topic", "durable": false, "auto_delete": true, "internal": false },
            { "vhost": "shop", "name": "amq.rabbitmq.log", "type": "topic", "internal": true },
            { "vhost": "/", "name": "events", "type": "fanout" },
        ],
        "queues": [
            { "vhost": "shop", "name": "billing", "durable": true, "arguments": { "x-max-length": 5 } },
            { "vhost": "shop", "name": "amq.gen-1", "durable": false, "auto_delete": true },
        ],
        "bindings": [
            binding("events", "queue", "billing"),
            binding("events", "queue", "amq.gen-1"),
            binding("amq.topic", "exchange", "events"),
        ],
    })
}

#[tokio::test]
async fn the_export_of_a_broker_gives_one_virtual_host_and_names_the_rest() {
    let Definitions { topology, skipped, .. } = read(&whole_broker(), Some("shop")).unwrap();
    let expected = Topology::new()
        .exchange(ExchangeSpec::topic("events").durable(false).auto_delete(true))
        .queue(QueueSpec::new("billing").max_length(5))
        .bind("billing", "events", "k")
        .binding(BindingSpec::exchange("events", "amq.topic", "k"));
    assert_eq!(topology, expected);
    assert_eq!(
        skipped,
        [
            "parameters (1)",
            "policies (1)",
            "users (1)",
            "vhosts (2)",
            r#"exchange "amq.rabbitmq.log", whose name RabbitMQ reserves"#,
            r#"queue "amq.gen-1", whose name RabbitMQ reserves"#,
            r#"binding "k" from exchange "events" to queue "amq.gen-1", whose name RabbitMQ reserves"#,
            r#"virtual host "/""#,
        ]
    );
    MemoryBroker::new().broker().declare(&topology).await.unwrap();
}

#[test]
fn the_virtual_host_must_be_clear() {
    let expected = Topology::new().queue(QueueSpec::new("q"));
    let (single, named) =
        (json!({ "queues": [{ "name": "q" }] }), json!({ "queues": [{ "name": "q", "vhost": "a" }] }));
    for (export, chosen) in [(&single, Some("other")), (&single, None), (&named, None)] {
        assert_eq!(read(export, chosen).unwrap().topology, expected);
    }
    assert_fails(read(&named, Some("/")), ErrorKind::Invalid, r#"in virtual host "/", but only in "a""#);
    assert_fails(read(&whole_broker(), None), ErrorKind::Invalid, r#"choose one of "/", "shop""#);
}

#[test]
fn the_queues_of_each_release_keep_their_type() {
    let quorum = || QueueSpec::new("q").argument("x-queue-type", "quorum");
    for (mut entry, expected) in [
        (json!({ "type": "quorum", "arguments": { "x-queue-type": "quorum" } }), quorum()),
        (json!({ "type": "rabbit_quorum_queue", "arguments": { "x-queue-type": "quorum" } }), quorum()),
        (json!({ "type": "quorum", "description": "written by hand" }), quorum()),
        (json!({ "type": "classic", "arguments": { "x-queue-type": "classic" } }), QueueSpec::classic("q")),
        (json!({ "type": "classic", "arguments": { "x-queue-type": "undefined" } }), QueueSpec::new("q")),
        (json!({ "type": "rabbit_classic_queue", "arguments": [] }), QueueSpec::new("q")),
        (json!({ "arguments": null }), QueueSpec::new("q")),
    ] {
        entry["name"] = "q".into();
        assert_eq!(read(&json!({ "queues": [entry] }), None).unwrap().topology.queues(), [expected]);
    }
}

#[test]
fn a_file_from_windows_gives_the_same_result() {
    let text = format!("\u{feff}{:#}\n", whole_broker()).replace('\n', "\r\n");
    let utf_16 = Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
    for bytes in [text.into_bytes(), utf_16] {
        assert_eq!(
            Definitions::from_json(bytes, Some("shop")).unwrap(),
            read(&whole_broker(), Some("shop")).unwrap()
        );
    }
}

#[tokio::test]
async fn the_bindings_of_an_omitted_exchange_are_kept_for_it() {
    let export = json!({ "queues": [{ "name": "q" }], "bindings": [binding("internal", "queue", "q")] });
    let (broker, topology) = (MemoryBroker::new().broker(), read(&export, None).unwrap().topology);
    assert_fails(
        broker.declare(&topology).await,
        ErrorKind::NotFound,
        r#"exchange "internal" does not exist"#,
    );
    broker.declare(&topology.exchange(ExchangeSpec::direct("internal").internal(true))).await.unwrap();
}

#[test]
fn a_mistake_is_named_without_a_password() {
    for (text, part) in [
        (&br#"{"users": [{"password": "secret",}]}"#[..], "trailing comma at line 1"),
        (br#""secret""#, "not a JSON object"),
        (br#"{"users": "secret"}"#, "no exchanges, queues or bindings"),
        (br#"{"users": ["secret"], "queues": {}}"#, "`queues` must be a list"),
        (br#"{"queues": [{"name": "q"}, {}]}"#, "entry 2 of `queues`: missing field `name`"),
        (br#"{"queues": [{"name": "q", "arguments": [1]}]}"#, "`arguments` must be an object"),
        (br#"{"bindings": [{"exchange": "e", "queue": "q"}]}"#, "missing field `source`"),
        (b"{\"queues\": [{\"name\": \"\xe4\"}]}", "save them as UTF-8"),
    ] {
        let result = Definitions::from_json(text, None);
        assert!(!format!("{result:?}").contains("secret"), "{result:?}");
        assert_fails(result, ErrorKind::Invalid, part);
    }
}

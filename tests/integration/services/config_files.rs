//! Topologies and the options of a source, from TOML and JSON.

use windlass::ErrorKind;
use windlass::message::{HeaderValue, Headers};
use windlass::source::SourceOptions;
use windlass::topology::{BindingSpec, ExchangeSpec, QueueSpec, Topology};

#[test]
fn a_file_has_the_settings_and_the_defaults_of_the_builders() {
    let text = r#"
        exchanges = [
            { name = "shop", type = "direct", arguments = { alternate-exchange = "rest" } },
            { name = "rest", type = "headers", durable = false, auto_delete = true, internal = true },
        ]
        queues = [
            { name = "plain" },
            { name = "billing", type = "quorum", arguments = { x-queue-type = "quorum", x-delivery-limit = -1 } },
            { name = "cache", type = "classic", durable = false, auto_delete = true },
            { name = "mine", exclusive = true },
        ]
        bindings = [
            { exchange = "shop", queue = "billing", routing_key = "paid" },
            { exchange = "rest", to_exchange = "shop", arguments = { x-match = "any" } },
        ]
    "#;
    let expected = Topology::new()
        .exchange(ExchangeSpec::direct("shop").argument("alternate-exchange", "rest"))
        .exchange(ExchangeSpec::headers("rest").durable(false).auto_delete(true).internal(true))
        .queue(QueueSpec::new("plain"))
        .queue(QueueSpec::quorum("billing").argument("x-delivery-limit", -1_i64))
        .queue(QueueSpec::classic("cache").durable(false).auto_delete(true))
        .queue(QueueSpec::exclusive("mine"))
        .binding(BindingSpec::queue("billing", "shop", "paid"))
        .binding(BindingSpec::exchange("shop", "rest", "").argument("x-match", "any"));
    assert_eq!(toml::from_str::<Topology>(text).unwrap(), expected);
    assert_eq!(toml::from_str::<Topology>("").unwrap(), Topology::new());
}

#[test]
fn arguments_keep_their_types() {
    for (json, value) in [
        ("true", HeaderValue::Bool(true)),
        ("5", HeaderValue::I64(5)),
        ("5.0", HeaderValue::F64(5.0)),
        (r#""5""#, "5".into()),
        ("null", HeaderValue::Null),
        ("[]", HeaderValue::List(Vec::new())),
        (r#"[{"b": 1}]"#, HeaderValue::List(vec![Headers::from_iter([("b", 1_i64)]).into()])),
    ] {
        let text = format!(r#"{{"queues": [{{"name": "q", "arguments": {{"a": {json}}}}}]}}"#);
        let topology: Topology = serde_json::from_str(&text).unwrap();
        assert_eq!(topology.queues(), [QueueSpec::new("q").argument("a", value)]);
    }
}

#[test]
fn a_mistake_in_a_file_is_named() {
    for (text, part) in [
        ("queue = []", "unknown field `queue`"),
        ("queues = ['q']", "a queue, with a `name`"),
        ("queues = [{ type = 'quorum' }]", "missing field `name`"),
        ("queues = [{ name = 'q', autodelete = true }]", "unknown field `autodelete`"),
        ("queues = [{ name = 'q', durable = 'yes' }]", "expected a boolean"),
        (
            "queues = [{ name = 'q', type = 'quorum', arguments = { x-queue-type = 'classic' } }]",
            "have different values for queue",
        ),
        ("exchanges = [{ name = 'e' }]", "missing field `type`"),
        ("exchanges = [{ name = 'e', kind = 'topic' }]", "unknown field `kind`"),
        ("bindings = [{ exchange = 'e' }]", "either `queue` or `to_exchange`"),
        (
            "bindings = [{ exchange = 'e', queue = 'q', to_exchange = 'f' }]",
            "either `queue` or `to_exchange`",
        ),
        ("bindings = [{ exchange = 'e', queue = 'q', key = 'k' }]", "unknown field `key`"),
    ] {
        let from_toml = toml::from_str::<Topology>(text).unwrap_err();
        assert!(from_toml.message().contains(part), "{from_toml}");
        let from_json = serde_json::from_value::<Topology>(toml::from_str(text).unwrap()).unwrap_err();
        assert!(from_json.to_string().contains(part), "{from_json}");
    }
}

#[test]
fn options_are_read_from_a_document() {
    let options: SourceOptions = toml::from_str("group = 'billing'\nbody.field = 'payload'").unwrap();
    let body = windlass::source::Body::Field("payload".into());
    assert_eq!(options, SourceOptions::default().with_group("billing").with_body(body));
    let error = options.refuse_beyond(&SourceOptions::default()).unwrap_err();
    assert!(error.kind() == ErrorKind::Unsupported && error.to_string().contains("`group`"), "{error}");
}

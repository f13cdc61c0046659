//! Copies, with a plain client of either protocol on both ends.

use fe2o3_amqp::connection::ConnectionHandle;
use fe2o3_amqp::types::messaging::{
    AmqpSequence, AmqpValue, ApplicationProperties, Body, Data, Footer, Header, Message as Amqp,
    MessageAnnotations, MessageId, Properties,
};
use fe2o3_amqp::types::primitives::{SimpleValue, Symbol, Timestamp, Uuid, Value};
use fe2o3_amqp::{Receiver, Sender, Session};
use lapin::BasicProperties;
use lapin::types::AMQPValue;
use windlass::message::HeaderValue;
use windlass::topology::{QueueSpec, Topology};
use windlass::{Broker, Message};

use crate::foreign::{Foreign, table, text};
use crate::support::copy_cases::{Peer, Seen, Way, copy_tests};
use crate::support::rabbit::Node;
use crate::support::receive;
use crate::url;

mod from_amqp_0_9_1 {
    crate::support::copy_cases::copy_tests! { crate::support::rabbit::copies::Lapin::new("amqp10"); }
}

copy_tests! { Native::new(); }

struct Native {
    broker: Broker,
}

impl Native {
    async fn new() -> Self {
        let uri = Node::shared().await.uri();
        Self { broker: windlass::open(&url(&uri)).await.unwrap() }
    }

    async fn connect(&self) -> ConnectionHandle<()> {
        crate::foreign::connect_plain(Node::shared().await).await
    }
}

fn samples() -> Vec<Amqp<Body<Value>>> {
    let time = Timestamp::from_milliseconds(1_700_000_000_123);
    let data = |bytes: &[u8]| Data(bytes.to_vec().into());
    let plain = |body| Amqp {
        header: Some(Header { durable: true, ..Header::default() }),
        delivery_annotations: None,
        message_annotations: None,
        properties: None,
        application_properties: None,
        body,
        footer: None,
    };
    let mut full = plain(Body::Value(AmqpValue("text".into())));
    full.header = Some(Header { durable: true, priority: 7.into(), ..Header::default() });
    full.properties = Some(Properties {
        message_id: Some(MessageId::Ulong(7)),
        correlation_id: Some(MessageId::Binary(vec![0xff].into())),
        subject: Some("paid".into()),
        reply_to: Some("/exchanges/replies/shop".into()),
        creation_time: Some(time.clone()),
        group_id: Some("shop".into()),
        group_sequence: Some(3),
        reply_to_group_id: Some("till".into()),
        ..Properties::default()
    });
    let application = full.application_properties.insert(ApplicationProperties::default());
    for (name, value) in [
        ("symbol", SimpleValue::Symbol("a".into())),
        ("ulong", SimpleValue::Ulong(u64::MAX)),
        ("time", SimpleValue::Timestamp(time)),
        ("uuid", SimpleValue::Uuid(Uuid::from([7; 16]))),
        ("bytes", SimpleValue::Binary(vec![b'a'; 5_000].into())),
        ("x-text", "b".into()),
    ] {
        application.insert(name.into(), value);
    }
    let annotations = full.message_annotations.insert(MessageAnnotations::default());
    annotations.insert("x-opt-tenant".into(), Value::Symbol(Symbol::from("acme")));
    annotations.insert("x-list".into(), Value::List(vec![Value::Ulong(1), "a".into()]));
    full.footer.insert(Footer::default()).insert("x-checksum".into(), Value::Uint(1));
    vec![
        full,
        plain(Body::Data(vec![data(b"one")].into())),
        plain(Body::Data(vec![data(b"two"), data(b"parts")].into())),
        plain(Body::Value(AmqpValue(Value::Binary(vec![0xff].into())))),
        plain(Body::Value(AmqpValue(Value::List(vec![Value::Int(1), "a".into()])))),
        plain(Body::Sequence(vec![AmqpSequence(vec![Value::Long(2)])].into())),
    ]
}

fn see(message: Amqp<Body<Value>>) -> Seen {
    let (mut properties, priority) =
        (message.properties.unwrap_or_default(), message.header.unwrap().priority);
    let id = properties.message_id.take();
    let mut seen = (Seen::new(message.body).ordered_by(format!("{priority:?}")))
        .with("priority", priority)
        .with_some("id", id)
        .with("properties", Properties { to: None, ..properties })
        .with_some("footer", message.footer);
    for (name, value) in message.application_properties.unwrap_or_default().0 {
        seen = seen.with(name, value);
    }
    for (name, value) in message.message_annotations.unwrap_or_default().0 {
        let name = format!("{name:?}");
        if !["x-exchange", "x-routing-key", "-death", "x-opt-delivery-time", "x-acquired-count"]
            .iter()
            .any(|own| name.contains(own))
        {
            seen = seen.with(name, value);
        }
    }
    seen
}

impl Peer for Native {
    fn broker(&self) -> &Broker {
        &self.broker
    }

    /// The plain client cannot read the annotation of a dead letter that the broker has moved. Here, windlass copies them.
    async fn create(&self, name: &str) -> String {
        let name = format!("native-{name}");
        let owner = windlass::open(&Node::shared().await.uri()).await.unwrap();
        let queues = [name.clone(), format!("{name}.dlq")]
            .map(|name| QueueSpec::new(name).argument("x-queue-type", "quorum"));
        owner.declare(&queues.into_iter().fold(Topology::new(), Topology::queue)).await.unwrap();
        name
    }

    async fn send(&self, queue: &str) -> usize {
        let mut connection = self.connect().await;
        let mut session = Session::begin(&mut connection).await.unwrap();
        let mut sender = Sender::attach(&mut session, "plain", format!("/queues/{queue}")).await.unwrap();
        for sample in samples() {
            assert!(sender.send(sample).await.unwrap().is_accepted());
        }
        samples().len()
    }

    async fn take(&self, queue: &str, way: Way, count: usize) -> Vec<Seen> {
        let address = format!("/queues/{queue}{}", if way == Way::DeadLetter { ".dlq" } else { "" });
        let mut connection = self.connect().await;
        let mut session = Session::begin(&mut connection).await.unwrap();
        let mut receiver = Receiver::attach(&mut session, "plain", address).await.unwrap();
        let mut seen = Vec::new();
        while seen.len() < count {
            seen.push(see(receiver.recv::<Body<Value>>().await.unwrap().into_message()));
        }
        seen
    }

    fn may_add(&self, part: &str) -> bool {
        part.contains("windlass") || part == "id"
    }
}

#[tokio::test]
async fn a_handler_reads_the_properties_and_the_nested_headers() {
    let (foreign, broker) = Foreign::connect().await;
    broker.create_queue("readable").await.unwrap();
    let list = AMQPValue::FieldArray(vec![text("a")].into());
    let properties = (BasicProperties::default().with_headers(table(&[("x-list", list)])))
        .with_type("order.paid".into())
        .with_reply_to("replies of/shop".into())
        .with_app_id("shop".into())
        .with_timestamp(7)
        .with_priority(4);
    assert!(foreign.raw.publish_with("readable", b"{}", properties).await);
    let source = broker.source("readable").await.unwrap();
    let message = receive(&source).await.message;
    let found: &windlass::amqp10::Properties = message.metadata().unwrap();
    let texts = [&found.kind, &found.reply_to, &found.app_id].map(|text| text.as_deref().unwrap());
    assert_eq!(texts, ["order.paid", "replies of/shop", "shop"]);
    assert_eq!((found.priority, found.timestamp), (Some(4), Some(7)));
    assert_eq!(message.headers().get("x-list"), Some(&HeaderValue::List(vec!["a".into()])));

    broker.publish("readable", Message::new("{}").with_metadata(found.clone())).await.unwrap();
    let copy = receive(&source).await.message;
    assert_eq!(
        format!("{:?}", copy.metadata::<windlass::amqp10::Properties>().unwrap()),
        format!("{found:?}")
    );
}

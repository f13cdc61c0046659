//! The delayed message plugin, imitated in front of a fanout exchange.

use lapin::protocol::{AMQPClass, basic, exchange};
use windlass::memory::MemoryBroker;
use windlass::outbox::{self, Destination, Outbox};
use windlass::topology::{BindingSpec, ExchangeSpec, QueueSpec, Topology};
use windlass::{Broker, ErrorKind, Message};

use crate::gateway::{Gateway, Rules};
use crate::support::rabbit::Node;
use crate::support::until;
use crate::until_ready;

/// Returns each mandatory message to the exchange `later`, by passing it to an exchange without bindings.
#[derive(Clone)]
struct Plugin;

impl Rules for Plugin {
    fn pass(&mut self, _: u16, method: &mut AMQPClass) -> bool {
        match method {
            AMQPClass::Exchange(exchange::AMQPMethod::Declare(declare))
                if declare.kind.as_str() == "x-delayed-message" =>
            {
                declare.kind = "fanout".into();
            }
            AMQPClass::Basic(basic::AMQPMethod::Publish(publish))
                if publish.exchange.as_str() == "later" && publish.mandatory =>
            {
                publish.exchange = "amq.direct".into();
            }
            _ => {}
        }
        true
    }
}

/// Returns a broker that has declared the exchange.
async fn declared() -> (Gateway, Broker) {
    let gateway = Gateway::start(Node::shared().await, Plugin).await;
    let broker = windlass::open(&gateway.url).await.unwrap();
    let topology = Topology::new()
        .exchange(ExchangeSpec::new("later", "x-delayed-message").argument("x-delayed-type", "fanout"))
        .queue(QueueSpec::classic("mails"))
        .binding(BindingSpec::queue("mails", "later", ""));
    broker.declare(&topology).await.unwrap();
    (gateway, broker)
}

fn delayed() -> Message {
    Message::new("{}").with_header("x-delay", 5_000)
}

#[tokio::test]
async fn a_delayed_message_is_accepted_if_the_topology_declares_the_plugin() {
    let (gateway, broker) = declared().await;
    for _ in 0..10 {
        broker.publish_to("later", "mail", delayed()).await.unwrap();
    }
    until_ready(&broker, "mails", 10).await;

    let error =
        windlass::open(&gateway.url).await.unwrap().publish_to("later", "mail", delayed()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unroutable);
    assert!(error.to_string().contains("delayed message plugin"), "{error}");
}

/// The plugin routes such a message at once, so its return is true.
#[tokio::test]
async fn a_message_without_a_delay_must_still_reach_a_queue() {
    let (_gateway, broker) = declared().await;
    let error = broker.publish_to("later", "mail", "{}").await.unwrap_err();
    assert!(error.to_string().contains("no queue is bound"), "{error}");
}

#[tokio::test]
async fn an_outbox_relays_delayed_messages() {
    let (_gateway, broker) = declared().await;
    let stored = MemoryBroker::new().queue("outbox");
    for _ in 0..10 {
        let row = Outbox::new("outbox").row(Destination::exchange("later", "mail"), delayed()).unwrap();
        stored.publish(row.message().clone());
    }
    let _relay = outbox::relay(stored.source(), broker.clone()).start().unwrap();
    until("all are relayed", async || stored.acked() == 10).await;
    until_ready(&broker, "mails", 10).await;
}

//! The log of the README's service during an outage, for both drivers. lapin logs on threads of its own, so the service
//! needs a process.

use std::time::Duration;

use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{self, Layer, SubscriberExt};
use windlass::clock::{Clock, SystemClock};
use windlass::{Context, HandlerError, QueueConsumer};

use crate::support::child::{Child, arguments, send, stop_signal};
use crate::support::rabbit::Node;
use crate::support::{Proxy, until};

struct Line {
    level: Level,
    target: String,
    text: String,
}

/// A service behind a gateway, which accepts connections even if it cannot reach the broker.
struct Service {
    child: Child,
    link: Proxy,
    _gateway: Proxy,
    log: Vec<Line>,
}

impl Service {
    async fn start_and_cut() -> Self {
        let node = Node::shared().await;
        let link = Proxy::start(node.amqp_port());
        let gateway = Proxy::start(link.port());
        let scheme = if env!("CARGO_CRATE_NAME") == "amqp10" { "amqp10" } else { "amqp" };
        let url = node.uri_at(gateway.port()).replacen("amqp", scheme, 1);
        let child = Child::start("outage_log::child_that_serves", &[&url]);
        let mut service = Self { child, link, _gateway: gateway, log: Vec::new() };
        service.read_until("has acked").await;
        service.link.refuse(true).await;
        service.link.cut().await;
        service
    }

    async fn read_until(&mut self, text: &str) {
        loop {
            let line = self.child.receive().await.unwrap();
            println!("{line}");
            let [level, target, rest] = Vec::from_iter(line.splitn(3, ' '))[..] else { panic!("{line}") };
            self.log.push(Line { level: level.parse().unwrap(), target: target.into(), text: rest.into() });
            if rest.contains(text) {
                return;
            }
        }
    }
}

fn filter_of_readme() -> Targets {
    let readme = include_str!("../../../../README.md");
    let filter = readme.split_once("with_env_filter(\"").and_then(|(_, rest)| rest.split('"').next());
    filter.unwrap_or("info").parse().unwrap()
}

#[tokio::test]
async fn a_cut_of_two_seconds_logs_one_warning_and_the_recovery() {
    let mut service = Service::start_and_cut().await;
    SystemClock.sleep(Duration::from_secs(2)).await;
    service.link.refuse(false).await;
    service.read_until("RabbitMQ: connected").await;
    windlass::open(&Node::shared().await.uri()).await.unwrap().publish("logged", "9").await.unwrap();
    service.read_until("handled 9").await;

    let filter = filter_of_readme();
    let mut warnings = Vec::from_iter(service.log.iter().filter(|line| line.level < Level::INFO));
    // Without the filter, lapin reports each lost connection, but no attempt to replace it.
    assert!(warnings.len() <= 12, "{} lines", warnings.len());
    warnings.retain(|line| filter.would_enable(&line.target, &line.level));
    assert!(matches!(warnings[..], [only] if only.text.contains("lost the connection")));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_long_outage_also_logs_why_the_service_cannot_reconnect() {
    Service::start_and_cut().await.read_until("cannot receive messages").await;
}

struct SendEvents;

impl<S: Subscriber> Layer<S> for SendEvents {
    fn on_event(&self, event: &Event<'_>, _: layer::Context<'_, S>) {
        let mut line = format!("{} {}", event.metadata().level(), event.metadata().target());
        event.record(&mut |field: &tracing::field::Field, value: &dyn std::fmt::Debug| {
            line += &format!(" {field}={value:?}");
        });
        send(&line);
    }
}

#[tokio::test]
#[ignore = "another test starts it"]
async fn child_that_serves() {
    let filter = Targets::new().with_default(Level::INFO);
    tracing::subscriber::set_global_default(tracing_subscriber::registry().with(SendEvents).with(filter))
        .unwrap();
    let broker = windlass::open(&arguments()[0]).await.unwrap();
    broker.create_queue("logged").await.unwrap();
    broker.publish("logged", "7").await.unwrap();
    let ship = async |order: u32, _: Context| {
        tracing::info!("handled {order}");
        Ok::<_, HandlerError>(())
    };
    let consumer = QueueConsumer::new(broker.source("logged").await.unwrap(), ship).max_concurrent(16);
    let consumer = consumer.start().unwrap();
    until("the message is acked", async || consumer.stats().acked == 1).await;
    tracing::info!("has acked");
    stop_signal().await;
}

//! Commands and logins that the broker refuses.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::json;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use windlass::ErrorKind;
use windlass::clock::{SystemClock, within};

use crate::foreign::{ALL, Foreign, Handled, READ_ONLY};
use crate::support::rabbit::Node;
use crate::support::{Direction, Proxy, receive};

/// The errors that any crate logs on any thread.
#[derive(Clone, Default)]
struct Errors(Arc<Mutex<Vec<String>>>);

impl<S: Subscriber> Layer<S> for Errors {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if *event.metadata().level() == Level::ERROR {
            self.0.lock().unwrap().push(format!("{event:?}"));
        }
    }
}

#[tokio::test]
async fn using_a_healthy_queue_logs_no_error() {
    let errors = Errors::default();
    tracing::subscriber::set_global_default(tracing_subscriber::registry().with(errors.clone())).unwrap();
    for kind in ["classic", "quorum"] {
        let arguments = json!({"x-queue-type": kind, "x-single-active-consumer": true, "x-expires": 600_000});
        let queue = Foreign::new(&format!("unremarkable-{kind}"), arguments).await;
        for permissions in [ALL, READ_ONLY] {
            queue.fill(0..1, 10).await;
            let broker = queue.connect(permissions).await;
            let source = broker.source(&queue.name).await.unwrap();
            if kind == "quorum" {
                source.ack(receive(&source).await.receipt).await.unwrap();
            }
            source.close().await.unwrap();
        }
        queue.connect(ALL).await.broadcast("unremarkable-topic", "{}").await.unwrap();
    }
    let errors = errors.0.lock().unwrap();
    assert_eq!(errors.iter().find(|error| error.contains("unremarkable")), None);
}

/// A call that is given up closes its channel, while the broker's close for the missing queue is on its way.
#[tokio::test]
async fn closes_that_cross_end_only_their_channel() {
    let queue = Foreign::auto_delete("beside-crossing").await;
    let (proxy, handled) = (Proxy::start(queue.node.amqp_port()), Handled::default());
    let broker = windlass::open(&queue.node.uri_at(proxy.port())).await.unwrap();
    let _consumer = handled.consume(broker.source(&queue.name).await.unwrap());
    queue.fill(0..1, 10).await;
    handled.until(1).await;
    proxy.delay(Direction::ToClient, Duration::from_millis(300));
    for millis in [400, 500, 600] {
        within(&SystemClock, Duration::from_millis(millis), broker.stats("missing")).await;
    }
    assert_eq!(broker.stats("missing").await.unwrap_err().kind(), ErrorKind::NotFound);
    assert_eq!(proxy.counts().accepted, 1);
    queue.fill(1..2, 10).await;
    handled.until(2).await;
}

#[tokio::test]
async fn a_mechanism_that_the_broker_does_not_offer_is_named() {
    let url = format!("{}?auth_mechanism=external", Node::shared().await.uri());
    let error = windlass::open(&url).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unauthorized && !error.is_transient(), "{error}");
    assert!(
        ["EXTERNAL", "PLAIN", "auth_mechanisms"].iter().all(|word| error.to_string().contains(word)),
        "{error}"
    );
}

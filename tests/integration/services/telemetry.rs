//! The spans of publishers and handlers, and their export to OpenTelemetry.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use opentelemetry::trace::{SpanKind, Status, TracerProvider};
use opentelemetry_sdk::trace::{InMemorySpanExporter, SdkTracerProvider, SpanData};
use tracing::span::{Attributes, Id};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::layer::SubscriberExt;
use windlass::codec::Raw;
use windlass::memory::MemoryBroker;
use windlass::{Context, HandlerError, Message, QueueConsumer};

use crate::support::log_to;

fn attribute(span: &SpanData, name: &str) -> String {
    let found = span.attributes.iter().find(|attribute| attribute.key.as_str() == name);
    found.unwrap_or_else(|| panic!("{} has no `{name}`", span.name)).value.to_string()
}

#[tokio::test]
async fn a_message_carries_the_trace_from_publisher_to_handler_and_on() {
    let exporter = InMemorySpanExporter::default();
    let provider = SdkTracerProvider::builder().with_simple_exporter(exporter.clone()).build();
    let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("test"));
    let _guard = log_to(layer.and_then(windlass::trace_context_layer!()));

    let memory = MemoryBroker::new();
    let (broker, orders) = (memory.broker(), memory.queue("orders"));
    memory.queue("mails");
    let forward = broker.clone();
    let ship = move |_: Bytes, context: Context| {
        let broker = forward.clone();
        async move {
            broker.publish("mails", context.carry(Message::new("").with_id("mail"))).await?;
            Err::<(), _>(HandlerError::terminal("no stock"))
        }
    };
    broker.publish("orders", Message::new("").with_id("order")).await.unwrap();
    let consumer = QueueConsumer::with_codec(orders.source(), Raw, ship).start().unwrap();
    orders.until(|orders| orders.dead_letters().len() == 1).await.unwrap();
    consumer.stop().await;

    let spans = exporter.get_finished_spans().unwrap();
    let span =
        |name: &str| spans.iter().find(|span| span.name == name).unwrap_or_else(|| panic!("{spans:?}"));
    let (sent, processed) = (span("send orders"), span("process orders"));
    assert_eq!(processed.parent_span_id, sent.span_context.span_id());
    assert_eq!(
        (sent.span_kind.clone(), processed.span_kind.clone()),
        (SpanKind::Producer, SpanKind::Consumer)
    );
    assert!(matches!(processed.status, Status::Error { .. }));
    assert_eq!(attribute(processed, "messaging.message.id"), "order");
    assert_eq!(attribute(processed, "windlass.settlement"), "dead-letter (terminal: no stock)");
    assert_eq!(attribute(processed, "error.type"), "terminal");
    let mail = memory.queue("mails").messages().remove(0);
    assert_eq!(mail.correlation_id(), Some("order"));
    assert_eq!(
        mail.trace_parent().unwrap().trace_id().get().to_be_bytes(),
        sent.span_context.trace_id().to_bytes()
    );
}

#[test]
fn the_trace_context_layer_enables_no_further_level() {
    let logs =
        tracing_subscriber::registry().with(tracing_subscriber::fmt::layer().with_filter(LevelFilter::WARN));
    let with_traces = logs.with(windlass::trace_context_layer!());
    assert_eq!(tracing::Subscriber::max_level_hint(&with_traces), Some(LevelFilter::WARN));
}

/// Collects the names and the fields of all spans.
#[derive(Clone, Default)]
struct SpanFields(Arc<Mutex<Vec<String>>>);

impl<S: tracing::Subscriber> Layer<S> for SpanFields {
    fn on_new_span(&self, span: &Attributes<'_>, _: &Id, _: tracing_subscriber::layer::Context<'_, S>) {
        self.0.lock().unwrap().push(format!("{} {}", span.metadata().name(), span.values()));
    }
}

#[tokio::test]
async fn without_the_trace_context_layer_only_a_call_has_a_span_with_the_id() {
    let spans = SpanFields::default();
    let _guard = log_to(spans.clone());
    let memory = MemoryBroker::new();
    let orders = memory.queue("orders");
    memory.broker().publish("orders", Message::new("").with_id("order-7")).await.unwrap();
    let ship = async |_: Bytes, _: Context| {
        assert_eq!(tracing::Span::current().metadata().unwrap().name(), "process");
        anyhow::Ok(())
    };
    let _consumer = QueueConsumer::with_codec(orders.source(), Raw, ship).start().unwrap();
    orders.until(|orders| orders.acked() == 1).await.unwrap();
    assert_eq!(*spans.0.lock().unwrap(), [r#"process {messaging.message.id: "order-7"}"#]);
}

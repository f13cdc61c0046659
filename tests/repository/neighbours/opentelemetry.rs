//! A program whose trace continues through a handler. `run` builds it with several versions of OpenTelemetry.

use opentelemetry::trace::TracerProvider;
use tracing_subscriber::prelude::*;
use windlass::memory::MemoryBroker;
use windlass::{Context, Message, QueueConsumer};

#[tokio::main(flavor = "current_thread")]
async fn main() -> windlass::Result<()> {
    let provider = opentelemetry_sdk::trace::SdkTracerProvider::builder().build();
    tracing_subscriber::registry()
        .with(tracing_opentelemetry::layer().with_tracer(provider.tracer("shop")))
        .with(windlass::trace_context_layer!())
        .init();

    let memory = MemoryBroker::new();
    let (broker, orders, mails) = (memory.broker(), memory.queue("orders"), memory.queue("mails"));
    broker.publish("orders", Message::new("7")).await?;
    let first = orders.messages()[0].trace_parent().expect("the order has no trace context");

    let send_mail = move |_: u32, _: Context| {
        let broker = broker.clone();
        async move { broker.publish("mails", "thank you").await }
    };
    let consumer = QueueConsumer::new(orders.source(), send_mail).start()?;
    orders.until(|orders| orders.acked() == 1).await?;
    consumer.stop().await;

    let second = mails.messages()[0].trace_parent().expect("the mail has no trace context");
    assert_eq!(second.trace_id(), first.trace_id());
    assert_ne!(second.parent_id(), first.parent_id());
    Ok(())
}

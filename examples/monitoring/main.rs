//! A service with all metrics of windlass. This folder also has alerts, a dashboard for Grafana, and a recipe for KEDA.
//!
//! ```sh
//! cargo run --package windlass-integration --example monitoring --features metrics
//! prometheus --config.file examples/monitoring/prometheus.yml
//! ```
//!
//! `BROKER_URL` chooses another broker than the one in memory, and `METRICS_ADDRESS` another address than 127.0.0.1:9470.

#![allow(clippy::print_stdout)]

use std::time::Duration;

use axum::Router;
use axum::routing::get;
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder};
use tokio::net::TcpListener;
use windlass::clock::{Clock, SystemClock};
use windlass::metrics::{SECONDS_BUCKETS, WAIT_BUCKETS, recorder};
use windlass::overview::{Overview, QueueMetrics};
use windlass::{Broker, Context, HandlerError, QueueConsumer};

async fn ship(order: u32, context: Context) -> Result<(), HandlerError> {
    match order % 10 {
        3 => Err(HandlerError::terminal("the card was declined")),
        7 if context.message().attempt() == 1 => Err(HandlerError::failed("the warehouse is busy")),
        _ => Ok(()),
    }
}

async fn publish(broker: &Broker) -> windlass::Result<()> {
    for order in 0_u32.. {
        broker.publish("orders", order.to_string()).await?;
        SystemClock.sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_env_filter("info,lapin=off").with_writer(std::io::stderr).init();
    // Without buckets, this exporter writes summaries, which cannot be added up over several instances.
    let exporter = PrometheusBuilder::new()
        .set_buckets(&SECONDS_BUCKETS)?
        .set_buckets_for_metric(Matcher::Full("windlass_message_wait_seconds".into()), WAIT_BUCKETS)?
        .install_recorder()?;

    let broker = windlass::open(&std::env::var("BROKER_URL").unwrap_or("memory:".into())).await?;
    broker.create_queues(["orders", "reports"]).await?;
    // Nothing consumes this queue, so it raises an alert.
    broker.publish("reports", "{}").await?;

    let consumer =
        QueueConsumer::new(broker.source("orders").await?, ship).on_event(recorder("orders")).start()?;
    let queues = QueueMetrics::new(Overview::new(&broker).queues(["orders", "reports"]));

    let listener =
        TcpListener::bind(std::env::var("METRICS_ADDRESS").unwrap_or("127.0.0.1:9470".into())).await?;
    println!("The metrics are at http://{}/metrics", listener.local_addr()?);
    tokio::select! {
        () = queues.record_until(windlass::shutdown_signal()) => {}
        served = axum::serve(listener, Router::new().route("/metrics", get(async move || exporter.render()))) => served?,
        published = publish(&broker) => published?,
    }
    consumer.stop().await;
    Ok(())
}

//! The program that each replica runs. It reports to the drill on its standard output.

use std::fmt::Debug;
use std::path::PathBuf;
use std::time::Duration;

use futures::future::join_all;
use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::{self, SubscriberExt};
use windlass::clock::{Clock, SystemClock};
use windlass::{Context, HandlerError, QueueConsumer};

use super::fault::POISON;
use crate::support::{child, until};

pub(super) const QUEUES: [&str; 2] = ["orders", "parcels"];
pub(super) const TEST: &str = "replicas::service::child_that_consumes";

/// The workers for each queue. They are few, so that the handlers limit the throughput, and not the CPU.
const WORKERS: usize = 2;
const HANDLER_TIME: Duration = Duration::from_millis(50);

#[tokio::test]
#[ignore = "started by the replica drill"]
async fn child_that_consumes() {
    let subscriber = tracing_subscriber::registry().with(ReportWarnings).with(LevelFilter::INFO);
    tracing::subscriber::set_global_default(subscriber).unwrap();
    let [url] = child::arguments().try_into().unwrap();
    let broker = windlass::open(&url).await.unwrap();
    let mut consumers = Vec::new();
    for queue in QUEUES {
        let source = broker.source(queue).await.unwrap();
        consumers.push(QueueConsumer::new(source, handle).max_concurrent(WORKERS).start().unwrap());
    }
    child::send("ready");
    child::stop_signal().await;
    for report in join_all(consumers.iter().map(|consumer| consumer.stop())).await {
        assert!(report.error.is_none(), "{report:?}");
    }
    broker.close().await.unwrap();
}

async fn handle(fault: Option<PathBuf>, context: Context) -> Result<(), HandlerError> {
    let id = context.message().id();
    SystemClock.sleep(HANDLER_TIME).await;
    if let Some(fault) = fault.filter(|file| file.exists()) {
        if id == POISON {
            child::send("aborts");
            std::process::abort();
        }
        child::send(&format!("hangs {id}"));
        until("the drill repairs the fault", || std::future::ready(!fault.exists())).await;
    }
    child::send(&format!("handled {id}"));
    Ok(())
}

struct ReportWarnings;

impl<S: Subscriber> Layer<S> for ReportWarnings {
    fn on_event(&self, event: &Event<'_>, _: layer::Context<'_, S>) {
        let mut line = "warns".to_owned();
        event.record(&mut |field: &Field, value: &dyn Debug| line += &format!(" {field}={value:?}"));
        // Where only deliveries are counted, the line that names a suspect is no warning.
        if *event.metadata().level() <= Level::WARN || line.contains("is about to run in isolation") {
            child::send(&line);
        }
    }
}

//! The scripts that Redis runs for each message, while all messages have the same key.

use std::time::Duration;

use windlass::Broker;
use windlass::clock::{Clock, SystemClock};

use crate::job::Task;
use crate::report;
use crate::stage::{Host, Stage};
use crate::traffic::{Keys, Order, Traffic};

/// The time in which a consumer fills its prefetch.
const WARM_UP: Duration = Duration::from_secs(1);

pub(super) async fn measure(stage: &Stage<'_>) {
    let host = stage.host.expect("the broker has a server");
    let window = stage.options.turn_time() * 2;
    // The backlog must outlast the turn.
    let rate = if stage.round_trip.is_zero() { 20_000.0 } else { 1_000.0 };
    let backlog = Traffic {
        small: 3_000 + (rate * (WARM_UP + window).as_secs_f64()) as usize,
        keys: Keys::Cycle(1),
        stop_after: Some(WARM_UP + window + Duration::from_millis(200)),
        ..Traffic::EMPTY
    };
    for (name, order) in [("ordered_by", Order::ByKey), ("keyed queue", Order::KeyedQueue)] {
        for (workers, case) in [(16, format!("{name}, 16 workers")), (1, format!("{name}, 1 worker"))] {
            for side in stage.versions() {
                let traffic = Traffic { order, workers, ..backlog };
                let job = stage.job(&side, Task::Consume(traffic));
                let broker = host.open(&job.queue).await;
                host.server.create(&broker, &job.queue, traffic).await;
                let client = side.spawn(&job, host.server.port());
                SystemClock.sleep(WARM_UP).await;
                let figures = observe(host, &broker, &job.queue, window).await;
                client.finish().await;
                report::line(stage, &case, side.name(), &figures);
                host.tear_down(broker, &job.queue).await;
            }
        }
    }
}

async fn observe(host: &Host, broker: &Broker, queue: &str, window: Duration) -> String {
    let unacked = async || {
        let stats = broker.stats(queue).await.unwrap();
        stats.ready + stats.in_flight.unwrap()
    };
    let scripts = async || host.server.scripts().await.expect("the server counts its scripts");
    // Counting the messages takes scripts, too, so it stays outside of the window.
    let (unacked_before, scripts_before) = (unacked().await, scripts().await);
    SystemClock.sleep(window).await;
    let (scripts, acked) = (scripts().await - scripts_before, unacked_before - unacked().await);
    let rate = acked as f64 / window.as_secs_f64();
    format!("{rate:>8.0}/s {:>5.2} scripts/message, with its ack", scripts as f64 / acked as f64)
}

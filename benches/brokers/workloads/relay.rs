//! The relay from an outbox on PostgreSQL to another broker, beside the drain of the one and publishes to the other.

use std::time::Duration;

use futures::TryStreamExt;
use windlass::clock::{Clock, SystemClock};
use windlass::outbox::{self, Outbox};

use super::drain::{fit, uniform};
use super::publish::Publishing;
use crate::drivers::postgres;
use crate::job::{Job, Task};
use crate::meter::{Measurement, Meter};
use crate::report::{self, median};
use crate::side::Side;
use crate::stage::{Host, Stage};
use crate::support::bounded;
use crate::traffic::Traffic;
use crate::traffic::body;

const OUTBOX: Outbox = Outbox::new("outbox");

/// The database is always near. The distance is that of the other broker.
pub(super) async fn measure(stage: &Stage<'_>) {
    let host = Host::start(&postgres::DRIVER).await.expect("PostgreSQL has a server");
    let database = Stage::new(&postgres::DRIVER, Some(&host), Duration::ZERO, stage.workload, stage.options);
    let backlog = fit(&database, &Side::Windlass, uniform(&database)).await;
    let entries = [
        ("drain of PostgreSQL", &database, Task::Consume(backlog)),
        (
            "publish in bulk",
            stage,
            Task::Publish(Publishing::Bulk, stage.options.turn_time(), Traffic::EMPTY),
        ),
        ("relay", stage, Task::Relay { port: host.server.port(), count: backlog.small }),
    ];
    let mut results = [const { Vec::new() }; 3];
    for turn in 0..stage.options.turns() {
        for index in (0..entries.len()).map(|index| (index + turn) % entries.len()) {
            let (_, stage, task) = entries[index];
            results[index].push(stage.turn(&Side::Windlass, task).await);
        }
    }
    let [drain, publish, relay] = results.each_ref().map(|turns| median(turns, Measurement::rate));
    let ratio = format!("  {:.2} times the slower one", relay / drain.min(publish));
    for (((case, ..), turns), ratio) in entries.iter().zip(&results).zip(["", "", &ratio]) {
        report::line(stage, case, Side::Windlass.name(), &(report::rate(turns) + ratio));
    }
}

/// Fills an outbox on the PostgreSQL at `port`, and measures until the relay has acked all of its messages.
pub(crate) async fn run(job: &Job, port: u16, count: usize) -> Measurement {
    let (database, (client, _)) =
        (windlass::open(&postgres::url(port)).await.unwrap(), postgres::connect(port).await);
    database.create_queue(OUTBOX.name()).await.unwrap();
    let messages = (0..count).map(|number| OUTBOX.row(&job.queue, body(number)).unwrap().message().clone());
    database.publish_all(OUTBOX.name(), messages).try_collect::<()>().await.unwrap();
    client.batch_execute("VACUUM ANALYZE windlass.messages").await.unwrap();

    let (source, broker) = (database.source(OUTBOX.name()).await.unwrap(), job.open().await);
    let meter = Meter::start();
    let relay = outbox::relay(source, broker).start().unwrap();
    let acked = async {
        while relay.stats().acked < count as u64 {
            SystemClock.sleep(Duration::from_millis(2)).await;
        }
    };
    bounded("all messages are relayed", acked).await;
    let measurement = meter.read(count);
    relay.stop().await;
    // Deleted rows would slow down later turns.
    client.batch_execute("TRUNCATE windlass.messages").await.unwrap();
    measurement
}

//! Publishes a message at the times of a cron expression or an interval, once for all replicas.
//!
//! The [guide](crate::guide::reference::schedules) explains missed ticks, daylight saving time, and what each broker needs.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> windlass::Result<()> {
//! # let broker = windlass::open("memory:").await?;
//! # broker.create_queue("reports").await?;
//! use windlass::{Context, HandlerError, QueueConsumer, Schedule};
//!
//! async fn report(name: String, context: Context) -> Result<(), HandlerError> {
//!     println!("the {name} report for {:?}", context.message().tick());
//!     Ok(())
//! }
//!
//! let nightly = Schedule::cron("nightly-sales", "0 3 * * *").time_zone("Europe/Berlin");
//! let nightly = nightly.start(&broker, "reports", r#""sales""#).await?;
//! let consumer = QueueConsumer::new(broker.source("reports").await?, report).schedule(nightly).start()?;
//! # consumer.stop().await;
//! # Ok(())
//! # }
//! ```

mod calendar;
mod publisher;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio_util::task::AbortOnDropHandle;

use self::calendar::{Calendar, Times};
use self::publisher::Publisher;
use crate::broker::Broker;
use crate::broker::schedules::{Definition, START};
use crate::clock::tracked;
use crate::codec::queue::check_name;
use crate::error::Result;
use crate::message::Message;
use crate::precompiled::Precompiled;

/// The times at which a message is published. Each of them is a *tick*. The [module](self) has an example.
///
/// Every replica starts the same schedule, and the queue keeps one message for each tick. It recognizes the schedule by its
/// name, so keep that name when you change the times or the message.
#[derive(Debug, Clone)]
#[doc(alias("cron", "periodic", "recurring", "repeat"))]
#[must_use = "a schedule does nothing until it is started"]
pub struct Schedule {
    name: String,
    times: Times,
    time_zone: String,
}

impl Schedule {
    /// Creates a schedule from a cron expression, such as `30 2 * * MON-FRI` or `@daily`.
    ///
    /// The fields are the minute, the hour, the day of the month, the month and the weekday. A sixth field in front of them
    /// is the second. Sunday is 0 or 7, and `L` is the last day of the month. If both kinds of day are restricted, either of
    /// them matches, as in a crontab.
    pub fn cron(name: impl Into<String>, expression: impl Into<String>) -> Self {
        Self::new(name.into(), Times::Cron(expression.into()))
    }

    /// Creates a schedule with an interval.
    ///
    /// The ticks count from the midnight that began 1970 in the time zone, so neither a restart nor another replica shifts
    /// them. With 15 minutes, they are the quarter hours. With 7 days, they are the start of each Thursday.
    #[doc(alias("interval"))]
    pub fn every(name: impl Into<String>, interval: Duration) -> Self {
        Self::new(name.into(), Times::Every(interval))
    }

    fn new(name: String, times: Times) -> Self {
        Self { name, times, time_zone: "UTC".into() }
    }

    /// Sets the time zone by its IANA name, such as `America/New_York`. Default: UTC, whatever the zone of the machine is.
    #[doc(alias("timezone", "tz"))]
    pub fn time_zone(mut self, name: impl Into<String>) -> Self {
        self.time_zone = name.into();
        self
    }

    /// Starts to publish a copy of `message` for each tick, on the current tokio runtime.
    ///
    /// Each copy knows its [tick](Message::tick), and has an id such as `nightly-sales@2027-01-08T02:00:00Z`. If a publish
    /// fails, the schedule logs a warning and tries again.
    ///
    /// # Errors
    ///
    /// - `Invalid` if the expression is wrong or never matches, if the time zone is unknown, or unless the interval is a whole
    ///   number of milliseconds from 1 ms to 30 years.
    /// - `Invalid` unless the name has 1 to 237 bytes without control characters, or if a different schedule with this name
    ///   runs for the queue on this connection.
    /// - `Unsupported` for a queue without [deduplication](Broker::publish_once).
    /// - The errors of [`publish`](Broker::publish), such as `Unroutable` if the queue does not exist.
    pub async fn start(
        self,
        broker: &Broker,
        queue: &str,
        message: impl Into<Message>,
    ) -> Result<ScheduleHandle> {
        let name = self.name.clone();
        check_name(START, &name)?;
        let started = self.start_boxed(broker.clone(), queue.to_owned(), message.into()).await;
        started.map_err(|error| error.with_context("schedule", name))
    }

    #[inline(never)]
    fn start_boxed(
        self,
        broker: Broker,
        queue: String,
        message: Message,
    ) -> Precompiled<'static, Result<ScheduleHandle>> {
        Box::pin(async move {
            let (Self { name, times, time_zone }, clock) = (self, broker.clock());
            let calendar = Calendar::new(&times, &time_zone, clock.wall())?;
            let times = format!("{times} in {time_zone}");
            let definition = broker.define_schedule(Definition { queue, name, times, message })?;
            let publisher = Publisher::register(broker, &definition, calendar).await?;
            let task = AbortOnDropHandle::new(tokio::spawn(tracked(&*clock, publisher.run())));
            Ok(ScheduleHandle { definition, _task: task })
        })
    }
}

/// A running schedule, which stops when this handle is dropped.
///
/// Pass it to [`QueueConsumer::schedule`](crate::QueueConsumer::schedule), so that it stops with that consumer. In a process
/// that only publishes, keep it in a variable.
#[must_use = "the schedule stops when its handle is dropped"]
pub struct ScheduleHandle {
    definition: Arc<Definition>,
    _task: AbortOnDropHandle<()>,
}

impl fmt::Debug for ScheduleHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Definition { queue, name, times, .. } = &*self.definition;
        f.debug_struct("ScheduleHandle")
            .field("name", name)
            .field("queue", queue)
            .field("times", times)
            .finish()
    }
}

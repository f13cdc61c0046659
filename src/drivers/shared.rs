//! The parts that several drivers share, and the shape that each driver has.
//!
//! | module | job |
//! |---|---|
//! | `facts` | what each kind of broker can do, and what it refuses |
//! | `connecting` | settings, the choice of a host, the first connect and reconnects |
//! | `publishing` | timeouts, order and batches of publishes, also during an outage |
//! | `exclusive` | `claim` and `subscribe`, on brokers without exclusive queues |
//! | `retention` | the limits for the age and the number of dead letters |
//! | `calls` | passes each reply to the `request` that waits for it |
//! | `progress` | counts the settlements of a source, for the statistics in a SQL database |
//! | `memo` | caches a costly reply of the broker for a second |
//! | `escaping` | turns bytes that are not UTF-8 into text, without making different ones equal |
//! | `thread_logs` | passes the `tracing` subscriber on to the threads of a driver |
//! | `fuzzing` | describes a parser for the fuzz tests |
//!
//! Built-in drivers implement the same [`Driver`], [`Backend`](crate::engine::Backend) and [`Tools`](crate::engine::Tools) as
//! those of other crates. A new argument is a field of a request, and a new fact is a field of `SourceFacts` or
//! `BrokerFacts`. If a built-in driver needs it, it is public.
//!
//! A driver has these files, if it has their jobs.
//!
//! | file | job |
//! |---|---|
//! | `options` | reads the URL and the settings |
//! | `connection` | connects, and replaces a lost connection |
//! | `errors` | maps the errors of the broker to kinds |
//! | `names` | maps the name of a queue to those in the broker |
//! | `message` | converts messages |
//! | `checks` | finds out if a source can work |
//! | `publisher` | publishes |
//! | `browse` | lists queues, and counts and reads their messages |
//! | `backend` | implements `Backend` and `Tools` |
//! | `driver` | implements `Driver` |
//!
//! The results of `checks` can become wrong while a source is open. So a driver repeats them in [`Driver::check`].

pub(super) mod calls;
pub(super) mod connecting;
#[cfg(any(feature = "bullmq", feature = "kafka", feature = "nats", feature = "redis", feature = "sqlite"))]
pub(super) mod escaping;
#[cfg(any(feature = "nats", feature = "postgres", feature = "redis", feature = "sqlite"))]
pub(super) mod exclusive;
pub(super) mod facts;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzzing;
#[cfg(any(feature = "bullmq", feature = "kafka"))]
pub(super) mod memo;
#[cfg(any(feature = "postgres", feature = "sqlite"))]
pub(super) mod progress;
pub(super) mod publishing;
pub(super) mod retention;
#[cfg(any(feature = "kafka", feature = "sqlite"))]
pub(super) mod thread_logs;

use std::sync::Arc;

use crate::clock::SystemClock;
use crate::engine::{Driver, Engine};
use crate::error::Result;
use crate::source::MessageSource;

/// Runs the first [check](Driver::check) of a driver, and returns its source.
#[cfg_attr(
    not(any(
        feature = "_socket",
        feature = "kafka",
        feature = "postgres",
        feature = "sqs",
        feature = "sqlite"
    )),
    allow(dead_code)
)]
pub(crate) async fn open_source(driver: impl Driver) -> Result<Arc<dyn MessageSource>> {
    Ok(Arc::new(Engine::open(driver, Arc::new(SystemClock)).await?))
}

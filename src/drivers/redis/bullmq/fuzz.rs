//! Fuzzes the fields of jobs, and the URL.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use redis::{FromRedisValue, Value};

use super::message::{Failure, Stored};
use super::queue::{Part, Queue};
use super::{options, retries, schedulers, unicode};
use crate::drivers::redis::client::connection::Connection;
use crate::drivers::redis::client::servers::Servers;
use crate::drivers::shared::connecting::dialer::log_events;
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::drivers::shared::fuzzing::{PROPERTIES, Parser, fields, join, must};
use crate::error::Result;
use crate::network::connection::Settings;

pub(crate) const JOB: Parser = Parser { check, samples, extremes };

/// The number of fields before those of a [`Failure`].
const STORED: usize = 13;

pub(crate) fn options(endpoint: Endpoint) -> Result<()> {
    options::read(endpoint).map(drop)
}

/// Returns a queue whose connection is never used, and so never opens.
fn queue() -> Result<Arc<Queue>> {
    let endpoint = Endpoint::new(Settings::new("bullmq://unused.invalid"))?;
    let servers = Servers::new(options::read(endpoint)?.1, log_events!("windlass::bullmq", "Redis"));
    Ok(Arc::new(Queue {
        removes_failed_jobs: false,
        connection: Connection::new(&servers, "fuzz"),
        name: "orders".into(),
        part: Part::All,
        prefix: "bull".into(),
        meta: "bull:orders:meta".into(),
        lease: Duration::from_secs(30),
    }))
}

/// Takes a line for each field of a failed job. An empty line is a missing field. Any job becomes a message and a dead
/// letter with the same body, and the repair of surrogates keeps valid JSON as it is.
fn check(input: &[u8]) -> Option<()> {
    let value = |field: &[u8]| if field.is_empty() { Value::Nil } else { Value::BulkString(field.into()) };
    let reply = |skipped| Value::Array(fields(input).skip(skipped).map(value).collect());
    let stored = || must("read the job", Stored::from_redis_value(reply(0)));
    let (queue, failure) = (must("create a queue", queue()), Failure::from_redis_value(reply(STORED)).ok()?);
    let (message, job) = stored().into_message(&queue, "token".into());
    assert_eq!(stored().into_dead_letter(&failure, &queue, "token".into()).0.body(), message.body());
    job.0.stack.with(&"failed".into());
    job.0.rule.and_then(|rule| retries::next_delay(rule, message.attempt(), message.id()));
    // A pattern would read the time zones of the system.
    let options = stored().options;
    if options["repeat"]["pattern"].is_null() {
        drop(schedulers::next_run("daily", &options, 1_700_000_000_000, 1_700_000_005_000));
    }
    for field in fields(input).filter(|field| serde_json::from_slice::<serde_json::Value>(field).is_ok()) {
        assert_eq!(unicode::replace_lone_surrogates(Bytes::copy_from_slice(field)), field);
    }
    Some(())
}

fn samples() -> Vec<Vec<u8>> {
    let retried =
        r#"{"attempts":5,"backoff":{"type":"exponential","delay":500,"jitter":0.4},"stackTraceLimit":2}"#;
    let repeated = r#"{"repeat":{"every":2000,"count":3,"limit":9,"offset":15},"prevMillis":1700000000000}"#;
    let failure = "declined\n1700000000000\n{\"code\":\"terminal\",\"detail\":\"a\"}\n1700000000000\n2";
    vec![
        join!("7\nship\n\"\\ud83d\\ude00\\ud83d\"\n", retried, "\n2\n3\n1\n\n\n[\"a\"]\n\n\n\n", failure),
        join!(
            "8\nship\n{\"$bytes\":\"AP8=\"}\n",
            repeated,
            "\n0\n1\n0\ndaily\nstalled\n\nm\n",
            PROPERTIES,
            "\n1"
        ),
    ]
}

fn extremes() -> Vec<Vec<u8>> {
    let with_options = |options: &str| join!("7\nship\n{}\n", options, "\n4294967293\n\n4294967295");
    vec![
        with_options(r#"{"attempts":1e308,"backoff":{"type":"exponential","delay":1e308,"jitter":1}}"#),
        with_options(r#"{"repeat":{"every":1e308,"count":1e308,"offset":-1e308},"stackTraceLimit":-1}"#),
        with_options(&"[".repeat(100_000)),
        join!("7\nship\n", r"\ud83d".repeat(50_000)),
    ]
}

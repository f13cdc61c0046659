//! Runs the test binaries that `tests/run` has built, several at once, and owns the servers that they share.
//!
//! ```sh
//! cargo test --no-run --message-format json | runner [arguments for each binary]
//! ```

#![allow(clippy::print_stdout, clippy::unwrap_used, clippy::expect_used)]

mod binary;
mod progress;
mod report;
mod servers;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use futures::{StreamExt, TryStreamExt, stream};

use self::binary::Binary;
use self::report::Report;
use self::servers::Servers;

/// The slow binaries, in the order in which they start. The others fill the gaps at the end.
const FIRST: [&str; 11] = [
    "rabbitmq", "sqs", "kafka", "amqp10", "tools", "drills", "services", "bullmq", "postgres", "nats",
    "redis",
];

fn setting(variable: &str, default: u32) -> Result<u32> {
    let Ok(text) = std::env::var(variable) else { return Ok(default) };
    text.parse()
        .ok()
        .filter(|number| *number > 0)
        .with_context(|| format!("{variable} is {text:?}; set a number above 0"))
}

#[tokio::main]
async fn main() -> Result<ExitCode> {
    let at_once = setting("TEST_BINARIES", 2)? as usize;
    let silence_limit = Duration::from_secs(60) * setting("TEST_HANG_MINUTES", 10)?;
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let mut binaries = Binary::read_all(std::io::stdin().lock())?;
    binaries.sort_by_key(|binary| FIRST.iter().position(|name| *name == binary.name).unwrap_or(FIRST.len()));

    let servers = Servers::share(binaries.iter().map(|binary| &*binary.name));
    let runs = stream::iter(binaries.iter().zip(servers)).map(async |(binary, servers)| {
        let run = binary.run(&arguments, servers.start().await, silence_limit);
        run.await.with_context(|| format!("cannot run the tests of `{}`", binary.name))
    });
    let report = Report(runs.buffer_unordered(at_once).try_collect().await?);
    print!("{report}");
    Ok(if report.is_success() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

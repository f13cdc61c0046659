//! Measures windlass on each broker, beside the plain client, at a round trip of 0 and 20 ms. Needs Linux.
//!
//! ```sh
//! export POSTGRES_SERVER=$(tests/servers/postgres)
//! cargo bench --workspace --features postgres --bench brokers -- postgres drain far
//! cargo bench --workspace --all-features --bench brokers -- --help
//! ```
//!
//! This process starts the servers, fills the queues and simulates the distance. Each turn runs in a client process, so
//! the CPU time and the memory are those of the client alone.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout, clippy::print_stderr, missing_docs)]
// Some parts serve only one broker.
#![cfg_attr(not(feature = "all"), allow(dead_code))]

mod consumer;
mod delay_line;
mod drivers;
mod free_queue;
mod job;
mod meter;
mod options;
mod report;
mod side;
mod stage;
mod tally;
mod traffic;
mod valgrind;
mod workloads;

use std::panic::AssertUnwindSafe;
use std::process::ExitCode;

use futures::{FutureExt, StreamExt, stream};
use windlass_integration as support;

use drivers::Driver;
use job::Job;
use options::Options;
use stage::{Host, Stage};

/// Runs the selected workloads on one broker. Returns the number of failed ones.
async fn measure(driver: &'static Driver, options: &Options) -> usize {
    let mut runs = Vec::new();
    for &distance in options.distances.iter().filter(|distance| driver.can_be_at(**distance)) {
        let workloads = options.workloads.iter().filter(|workload| (workload.runs_on)(driver.name));
        runs.extend(workloads.map(|workload| (distance, workload)));
    }
    if runs.is_empty() {
        return 0;
    }
    let (host, mut failures) = (Host::start(driver).await, 0);
    for (distance, workload) in runs {
        let stage = Stage::new(driver, host.as_ref(), distance, workload.name, options);
        if AssertUnwindSafe((workload.measure)(&stage)).catch_unwind().await.is_err() {
            report::line(&stage, "", "", "FAILED");
            failures += 1;
        }
    }
    failures
}

#[tokio::main]
async fn main() -> ExitCode {
    // The CPU that valgrind emulates lacks instructions which the built-in provider needs.
    support::tls_provider().install_default().expect("no provider is installed yet");
    let arguments = Vec::from_iter(std::env::args().skip(1));
    if let [flag, job] = &arguments[..]
        && flag == job::FLAG
    {
        let job: Job = serde_json::from_str(job).expect("both executables have the same bench");
        println!("{}", serde_json::to_string(&job.run().await).unwrap());
        // The queue is deleted next, so an orderly shutdown would only take time.
        std::process::exit(0);
    }
    if arguments.iter().any(|argument| argument == "--help") {
        println!("{}", options::usage());
        return ExitCode::SUCCESS;
    }
    let options = match Options::parse(&arguments) {
        Ok(options) => options,
        Err(error) => {
            eprintln!("{error}\n\n{}", options::usage());
            return ExitCode::from(2);
        }
    };
    side::install_peers(&options).await;
    let at_once = if options.is_together { options.drivers.len() } else { 1 };
    let runs = stream::iter(&options.drivers).map(|driver| measure(driver, &options).boxed_local());
    let failures: Vec<_> = runs.buffer_unordered(at_once).collect().await;
    if failures.iter().all(|count| *count == 0) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

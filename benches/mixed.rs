//! Consumers with default settings on mixed traffic: failing messages, busy keys and large bodies. Starts the servers in
//! `RABBITMQ_BIN` (4.3 or later), `POSTGRES_SERVER` and `REDIS_SERVER`.
//!
//! Run it with `cargo bench --features amqp10,postgres,rabbitmq,redis --bench mixed -- [arguments]`.
//!
//! | argument | effect |
//! |---|---|
//! | `amqp`, `amqp10`, `postgres`, `redis`, `memory` | selects brokers; default: all |
//! | `bad-10`, `bad-100`, `bad-1000`, `keys`, `large`, `uniform` | selects workloads; default: all |
//! | `--far` | delays each request of the consumer by at least 20 ms |
//! | `--turns=N` | sets the number of turns of `uniform`; default: 5 |
//!
//! If `WINDLASS_BASELINE` names this bench's executable from another commit, the two consumers take turns on the same
//! server. `benches/compare` builds that executable.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout, missing_docs)]

#[path = "mixed/consumer.rs"]
mod consumer;
#[path = "support/meter.rs"]
mod meter;
#[path = "mixed/server.rs"]
mod server;
#[path = "../tests/support/mod.rs"]
mod support;
#[path = "mixed/workload.rs"]
mod workload;

use std::path::PathBuf;

use consumer::Measurement;
use server::{BROKERS, Server};
use workload::{Figure, WORKLOADS, Workload};

/// Returns the lowest value, the median and the highest value.
fn spread(turns: &[Measurement], value: impl Fn(&Measurement) -> f64) -> [f64; 3] {
    let mut values: Vec<_> = turns.iter().map(value).collect();
    values.sort_by(f64::total_cmp);
    [0, values.len() / 2, values.len() - 1].map(|index| values[index])
}

fn describe(workload: &Workload, turns: &[Measurement]) -> String {
    if let Some(turn) = turns.iter().find(|turn| turn.missing > 0) {
        let (limit, Measurement { missing, megabytes, .. }) = (workload.limit.as_secs(), turn);
        return format!("over {limit} s, {missing} healthy messages not handled, {megabytes:.0} MB");
    }
    let Measurement { first, last, megabytes, .. } = turns[0];
    match workload.figure {
        Figure::Time => format!("first healthy message after {first:.2} s, all after {last:.2} s"),
        Figure::Memory => format!("{megabytes:.0} MB at the peak, {last:.1} s"),
        Figure::Rate => {
            let [lowest, rate, highest] = spread(turns, |turn| turn.rate);
            let [_, cpu, _] = spread(turns, |turn| turn.cpu);
            format!("{rate:.0}/s ({lowest:.0} to {highest:.0}), {cpu:.1} us of CPU per message")
        }
    }
}

/// Divides two medians. Returns `None` if a turn has hit the time limit.
fn ratio(one: &[Measurement], other: &[Measurement], value: fn(&Measurement) -> f64) -> Option<f64> {
    let is_complete = one.iter().chain(other).all(|turn| turn.missing == 0);
    is_complete.then(|| spread(one, value)[1] / spread(other, value)[1])
}

/// Returns the turns of each program.
async fn measure(
    server: &Server,
    workload: &Workload,
    programs: &[PathBuf],
    turns: usize,
) -> Vec<Vec<Measurement>> {
    let mut results = vec![Vec::new(); programs.len()];
    for turn in 0..if workload.figure == Figure::Rate { turns } else { 1 } {
        // The order changes with each turn, because a server can slow down as it ages.
        for index in (0..programs.len()).map(|index| (index + turn) % programs.len()) {
            results[index].push(server.run(&programs[index], workload).await);
        }
    }
    results
}

/// Prints the results of each program. `previous` has the results of the workload before this one.
fn report(workload: &Workload, results: &[Vec<Measurement>], previous: &[Vec<Measurement>]) {
    for (index, (name, turns)) in ["current", "baseline"].iter().zip(results).enumerate() {
        print!("  {name:<9} {}", describe(workload, turns));
        if workload.name == "keys"
            && workload.is_ordered
            && let Some(ratio) = ratio(turns, &previous[index], |turn| turn.last)
        {
            print!(", {ratio:.2} times as long as without order");
        }
        println!();
    }
    if let (Figure::Rate, [current, baseline]) = (workload.figure, results)
        && let Some(rate) = ratio(current, baseline, |turn| turn.rate)
        && let Some(cpu) = ratio(current, baseline, |turn| turn.cpu)
    {
        println!("  ratio     {rate:.2} times the rate of the baseline, {cpu:.2} times its CPU time");
    }
}

#[tokio::main]
async fn main() {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let arguments: Vec<_> = arguments.iter().map(String::as_str).collect();
    if let ["--consume", url, queue, title] = arguments[..] {
        let workload = WORKLOADS.iter().find(|workload| workload.title == title);
        return consumer::run(url, queue, workload.expect("both executables have the same workloads")).await;
    }

    let (mut brokers, mut names, mut is_far, mut turns) = (Vec::new(), Vec::new(), false, 5);
    for argument in arguments {
        match argument {
            "--bench" => {} // added by cargo
            "--far" => is_far = true,
            _ if BROKERS.contains(&argument) => brokers.push(argument),
            _ if WORKLOADS.iter().any(|workload| workload.name == argument) => names.push(argument),
            _ => match argument.strip_prefix("--turns=").map(str::parse) {
                Some(Ok(count @ 1..)) => turns = count,
                _ => panic!("invalid argument `{argument}`; see the table in benches/mixed.rs"),
            },
        }
    }
    let mut programs = vec![std::env::current_exe().unwrap()];
    programs.extend(std::env::var_os("WINDLASS_BASELINE").map(PathBuf::from));

    for broker in BROKERS.into_iter().filter(|broker| brokers.is_empty() || brokers.contains(broker)) {
        let server = Server::start(broker, is_far).await;
        let mut previous = Vec::new();
        for workload in WORKLOADS.iter().filter(|workload| names.is_empty() || names.contains(&workload.name))
        {
            if broker == "memory" && (is_far || workload.figure != Figure::Rate) {
                continue;
            }
            println!("{broker}, {}: {}", workload.name, workload.title);
            let results = measure(&server, workload, &programs, turns).await;
            report(workload, &results, &previous);
            previous = results;
        }
    }
}

//! Simulates consumers with faults of the broker and with bad messages, and checks the fate of every message.
//!
//! Each run follows from a seed. A failed run prints the command that repeats it. `WINDLASS_SIM_RUNS` sets the number of
//! runs, `WINDLASS_SIM_SEED` selects one.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout)]

mod combinations;
mod decisions;
mod faulty;
mod handler;
mod keyed;
mod progress;
mod shape;
mod stalls;
mod stream;
mod world;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Once, OnceLock};

/// Few enough for each edit. CI has 2,000, and `tests/run long` 200,000.
const RUNS: u64 = 50;

fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().expect("a number"))
}

fn runs() -> u64 {
    setting("WINDLASS_SIM_RUNS").unwrap_or(RUNS)
}

#[test]
fn no_fault_loses_a_message() {
    for_each_seed("no_fault", 1, world::simulate);
}

#[test]
fn healthy_messages_finish_in_time_whatever_is_mixed_in() {
    for_each_seed("healthy_messages", 10, progress::simulate);
}

#[test]
fn no_combination_of_features_holds_up_a_healthy_message() {
    for_each_seed("no_combination", 50, combinations::simulate);
}

#[test]
fn a_keyed_queue_keeps_its_limit_and_its_order() {
    for_each_seed("a_keyed_queue", 25, keyed::simulate);
}

#[test]
fn the_broker_gets_what_the_program_decides() {
    for_each_seed("the_broker_gets", 10, decisions::simulate);
}

#[test]
fn a_stall_is_reported_with_its_reason_and_progress_is_not() {
    for_each_seed("a_stall", 8, stalls::simulate);
}

#[test]
fn a_stream_loses_no_message_and_slows_down_dropped_ones() {
    for_each_seed("a_stream", 4, stream::simulate);
}

/// Runs a simulation on one thread, so that its seed decides the order of all steps.
fn block_on<T>(simulation: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(simulation)
}

/// Runs a simulation, of which one run counts as `weight` runs. `test` selects the calling test.
fn for_each_seed(test: &str, weight: u64, simulate: fn(u64, bool)) {
    // The handlers and drivers of the simulation panic on purpose.
    static QUIET: Once = Once::new();
    QUIET.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if panic.payload().downcast_ref::<&str>() != Some(&"simulated") {
                print(panic);
            }
        }));
    });
    if let Some(seed) = setting("WINDLASS_SIM_SEED") {
        return simulate(seed, true);
    }
    let runs = runs().div_ceil(weight);
    let threads = std::thread::available_parallelism().map_or(1, |threads| threads.get() as u64);
    let failed = OnceLock::new();
    std::thread::scope(|scope| {
        for first in 0..threads {
            let failed = &failed;
            scope.spawn(move || {
                for seed in (first..runs).step_by(threads as usize).take_while(|_| failed.get().is_none()) {
                    if catch_unwind(AssertUnwindSafe(|| simulate(seed, false))).is_err() {
                        let _ = failed.set(seed);
                    }
                }
            });
        }
    });
    if let Some(seed) = failed.get() {
        panic!("repeat it: WINDLASS_SIM_SEED={seed} cargo test --test simulation {test} -- --nocapture");
    }
}

#[test]
fn a_seed_repeats_its_run() {
    for seed in 0..runs().div_ceil(25).min(20) {
        assert_eq!(world::trace(seed), world::trace(seed), "seed {seed}");
        assert_eq!(stream::trace(seed), stream::trace(seed), "seed {seed} of the stream");
    }
}

//! Simulates consumers with faults of the broker and with bad messages, and checks the fate of every message.
//!
//! Each run follows from a seed. A failed run prints the command that repeats it. `WINDLASS_SIM_RUNS` sets the number of
//! runs, `WINDLASS_SIM_SEED` selects one.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout)]

mod faulty;
mod handler;
mod progress;
mod random;
mod world;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Once, OnceLock};

const RUNS: u64 = 2_000;

fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().expect("a number"))
}

#[test]
fn no_fault_loses_a_message() {
    for_each_seed("no_fault", 1, world::simulate);
}

#[test]
fn healthy_messages_finish_in_time_whatever_is_mixed_in() {
    for_each_seed("healthy_messages", 10, progress::simulate);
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
    let runs = setting("WINDLASS_SIM_RUNS").unwrap_or(RUNS).div_ceil(weight);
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
    for seed in 0..20 {
        assert_eq!(world::trace(seed), world::trace(seed), "seed {seed}");
    }
}

//! Measures the time and the memory for refusing a body that expands beyond the limit.
//!
//! Run `cargo test --release --features gzip,zstd,lz4 --bench bombs -- --nocapture`. Needs Linux.

#![cfg(all(feature = "json", feature = "gzip", feature = "lz4", feature = "zstd"))]
#![allow(clippy::unwrap_used, clippy::expect_used)]

#[allow(unreachable_pub)]
#[path = "../tests/support/compressed.rs"]
mod compressed;
#[allow(unreachable_pub)]
#[path = "../tests/support/memory.rs"]
mod memory;

use std::process::Command;
use std::time::Duration;

use windlass::Message;
use windlass::clock::{Clock, SystemClock};
use windlass::codec::{Codec, Json};

const BYTES: usize = 256 << 20;

/// Runs each body in a separate process, so that the peak of the memory belongs to it.
#[test]
fn all_forms() {
    let mut orders = Vec::with_capacity(BYTES + 100);
    for number in (0_u64..).map(|number| number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 44) {
        orders.extend(format!(r#"{{"order":{number},"item":"lamp","state":"paid"}},"#).bytes());
        if orders.len() >= BYTES {
            break;
        }
    }
    let file = std::env::temp_dir().join(format!("windlass-bomb-{}", std::process::id()));
    for (content, plain) in [("zeros", vec![0; BYTES]), ("orders", orders)] {
        for (name, label, body) in compressed::all_forms(&plain) {
            std::fs::write(&file, &body).unwrap();
            let mut child = Command::new(std::env::current_exe().unwrap());
            child.args(["one_form", "--ignored", "--nocapture"]).env("BOMB", &file).env("LABEL", label);
            let ended = child.output().unwrap();
            assert!(ended.status.success(), "{ended:?}");
            print!("{content}, {name}, {} KiB: {}", body.len() >> 10, String::from_utf8_lossy(&ended.stderr));
        }
    }
    std::fs::remove_file(file).unwrap();
}

#[test]
#[ignore = "started by `all_forms`"]
fn one_form() {
    let body = std::fs::read(std::env::var("BOMB").unwrap()).unwrap();
    let message = Message::new(body).with_content_encoding(std::env::var("LABEL").unwrap());
    let before = memory::peak_megabytes(std::process::id());
    let busy = cpu_time();
    let mut times = [(); 9].map(|()| {
        let start = SystemClock.now();
        let error = Codec::<u32>::decode(&Json, &message).unwrap_err();
        assert!(error.to_string().contains("max_bytes"), "{error}");
        SystemClock.now() - start
    });
    let busy = (cpu_time() - busy) / 9;
    times.sort();
    let mebibytes = (memory::peak_megabytes(std::process::id()) - before) * 1e6 / f64::from(1 << 20);
    eprintln!("{:.1?}, {busy:.1?} of CPU time, {mebibytes:.1} MiB", times[4]);
}

/// Returns the time for which this thread has run, which does not grow with the load of the machine.
fn cpu_time() -> Duration {
    let counts = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
    Duration::from_nanos(counts.split(' ').next().unwrap().parse().unwrap())
}

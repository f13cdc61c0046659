//! Measures the CPU time that a router with 10 routes adds to a message, on a driver that costs nothing.
//!
//! With a case and a number of messages as its arguments, it runs only those, for a tool that counts instructions.

#![allow(clippy::unwrap_used, clippy::print_stdout, clippy::print_stderr)]

#[path = "brokers/free_queue.rs"]
mod free_queue;

use std::hint::black_box;
use std::sync::Arc;

use windlass::clock::SystemClock;
use windlass::engine::Engine;
use windlass::{Context, HandlerError, Message, QueueConsumer, Router};

use self::free_queue::FreeQueue;

const CASES: [&str; 3] = ["handler", "header", "field"];
const MESSAGES: usize = 500_000;
const TURNS: usize = 21;

#[derive(serde::Deserialize)]
struct Order {
    id: u64,
    item: String,
}

async fn ship(order: Order, _: Context) -> Result<(), HandlerError> {
    black_box((order.id, order.item));
    Ok(())
}

fn kinds() -> impl Iterator<Item = String> {
    (0..10).map(|number| format!("order.kind-{number}"))
}

fn cpu_nanoseconds() -> f64 {
    std::fs::read_to_string("/proc/thread-self/schedstat")
        .unwrap()
        .split(' ')
        .next()
        .unwrap()
        .parse()
        .unwrap()
}

/// Returns the nanoseconds for each message. All cases get the same messages.
async fn run(case: &str, messages: usize) -> f64 {
    let message =
        |kind| Message::new(format!(r#"{{"type":"{kind}","id":7,"item":"lamp"}}"#)).with_header("type", kind);
    let queue = FreeQueue::new(kinds().map(message).collect(), messages);
    let source = Arc::new(Engine::new(queue, Arc::new(SystemClock)));
    let routed = |router: Router| {
        let router = kinds().fold(router, |router, kind| router.route(kind, ship));
        QueueConsumer::new(source.clone(), router).max_concurrent(16).start()
    };
    let before = cpu_nanoseconds();
    let consumer = match case {
        "handler" => QueueConsumer::new(source.clone(), ship).max_concurrent(16).start(),
        "header" => routed(Router::by_header("type")),
        _ => routed(Router::by_field("type")),
    };
    queue.all_acked.cancelled().await;
    let used = cpu_nanoseconds() - before;
    consumer.unwrap().stop().await;
    used / messages as f64
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    if let [_, case, messages, ..] = &Vec::from_iter(std::env::args())[..] {
        return println!("{:.0} ns", run(case, messages.parse().unwrap()).await);
    }
    let mut times = CASES.map(|_| Vec::new());
    for _ in 0..TURNS {
        for (case, times) in CASES.iter().zip(&mut times) {
            times.push(run(case, MESSAGES).await);
        }
    }
    let medians = times.map(|mut times| *times.select_nth_unstable_by(TURNS / 2, f64::total_cmp).1);
    for (case, median) in CASES.iter().zip(medians) {
        println!("{case:>8} {median:>6.0} ns, {:+.1} %", (median / medians[0] - 1.0) * 100.0);
    }
}

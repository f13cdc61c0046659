//! The controlled clock moves only when the service has done its work, on any runtime.

use std::future::pending;
use std::process::{Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::runtime::{Builder, Runtime};
use tokio::task::{spawn_blocking, yield_now};
use windlass::clock::{Clock, ControlledClock, SystemClock};
use windlass::consumer::RetryPolicy;
use windlass::handler::WithPolicies;
use windlass::memory::MemoryBroker;
use windlass::source::DeadLetter;
use windlass::{Context, HandlerError, QueueConsumer};

use crate::bench::{bench, secs};
use crate::support::{bounded, short_retries, sized};

fn both_runtimes() -> [Runtime; 2] {
    [
        Builder::new_current_thread().enable_time().build().unwrap(),
        Builder::new_multi_thread().worker_threads(2).enable_time().build().unwrap(),
    ]
}

fn patient_clock() -> ControlledClock {
    ControlledClock::new().wait_for_handlers()
}

/// The test of the README, with a handler that awaits `work` before it fails.
async fn assert_exact<F: Future<Output = ()> + Send + 'static>(clock: ControlledClock, work: fn() -> F) {
    let orders = MemoryBroker::with_clock(clock.clone()).queue("orders");
    (0..3).for_each(|order| orders.publish(order.to_string()));
    let fail = move |_: u32, _: Context| async move {
        work().await;
        Err::<(), _>("down")
    };
    let _consumer = QueueConsumer::new(orders.source(), fail)
        .retry_policy(short_retries())
        .timeout(secs(1) / 2)
        .start()
        .unwrap();
    clock.advance(secs(7)).await;
    let letters = orders.dead_letters();
    let causes = letters.iter().map(|letter| DeadLetter::of(letter).unwrap().cause.to_string());
    assert_eq!(Vec::from_iter(causes), ["retry_exhausted:4: handler_error: down"; 3]);
}

fn assert_always_exact<F: Future<Output = ()> + Send + 'static>(
    clock: fn() -> ControlledClock,
    work: fn() -> F,
) {
    for runtime in both_runtimes() {
        (0..sized(10, 200)).for_each(|_| runtime.block_on(assert_exact(clock(), work)));
    }
}

async fn yield_often() {
    for _ in 0..20 {
        yield_now().await;
    }
}

#[test]
fn the_clock_waits_for_tasks_on_other_threads() {
    assert_always_exact(ControlledClock::new, || async {});
}

#[test]
fn the_clock_waits_for_a_handler_that_yields() {
    assert_always_exact(ControlledClock::new, yield_often);
}

#[test]
fn with_the_option_the_clock_waits_for_a_timer_of_tokio() {
    assert_always_exact(patient_clock, || SystemClock.sleep(Duration::from_millis(1)));
}

#[test]
fn with_the_option_the_clock_waits_for_a_blocking_function() {
    assert_always_exact(patient_clock, || async { spawn_blocking(|| ()).await.unwrap() });
}

#[tokio::test(start_paused = true)]
async fn with_the_option_the_clock_waits_for_a_paused_timer_of_tokio() {
    assert_exact(patient_clock(), || SystemClock.sleep(secs(60))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_task_can_advance_the_clock() {
    tokio::spawn(assert_exact(ControlledClock::new(), yield_often)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_clock_waits_for_a_loop_on_another_thread() {
    for _ in 0..sized(10, 200) {
        let bench = bench(3);
        let failing = tokio::spawn(bench.queue.source().deliveries().try_for_each(|delivery| async {
            delivery.settle(Err::<(), _>("down"), &short_retries()).await.map(drop)
        }));
        bench.clock.advance(secs(7)).await;
        assert_eq!(bench.queue.dead_letters().len(), 3);
        failing.abort();
    }
}

#[tokio::test]
async fn a_handler_that_yields_for_ever_does_not_stop_the_clock() {
    async fn spin(_: Bytes, _: Context) -> Result<(), HandlerError> {
        loop {
            yield_now().await;
        }
    }
    let bench = bench(1);
    let _consumer =
        bench.consumer(spin).timeout(secs(60)).retry_policy(RetryPolicy::delays([])).start().unwrap();
    bench.clock.advance(secs(60)).await;
    assert_eq!(bench.queue.dead_letters().len(), 1);
}

async fn nap(_: Bytes, context: Context) -> Result<(), HandlerError> {
    context.clock().sleep(secs(5)).await;
    Ok(())
}

async fn hang(_: Bytes, _: Context) -> Result<(), HandlerError> {
    pending().await
}

#[tokio::test]
async fn with_the_option_a_call_can_sleep_or_wait_for_its_turn() {
    let bench = bench(3);
    let clock = bench.clock.clone().wait_for_handlers();
    let _consumer =
        bench.consumer(WithPolicies::new(nap).concurrency(1, 10)).max_concurrent(3).start().unwrap();
    clock.advance(secs(10)).await;
    assert_eq!(bench.queue.acked(), 2);
}

#[tokio::test]
#[should_panic(expected = r#"the handler `hang` with the message "m-0""#)]
async fn with_the_option_a_call_that_hangs_fails_the_test() {
    let bench = bench(1);
    let clock = bench.clock.clone().wait_for_handlers();
    let _consumer = bench.consumer(WithPolicies::new(hang).timeout(secs(1))).start().unwrap();
    clock.advance(secs(5)).await;
}

#[tokio::test(start_paused = true)]
async fn the_paused_time_of_tokio_drives_the_memory_broker_and_its_dates() {
    let memory = MemoryBroker::new();
    let orders = memory.queue("orders");
    let start = memory.broker().clock().wall();
    orders.publish("7");
    let fail = async |_: u32, _: Context| Err::<(), _>("down");
    let policy = RetryPolicy::delays([secs(3_600)]);
    let _consumer = QueueConsumer::new(orders.source(), fail).retry_policy(policy).start().unwrap();
    orders.until(|orders| orders.dead_letters().len() == 1).await.unwrap();
    assert_eq!(memory.broker().clock().wall().duration_since(start).unwrap().as_secs(), 3_600);
}

/// Returns the command for an ignored test of this module, with captured output as in `cargo test`.
fn command(test: &str) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args([&format!("clock::controlled::{test}"), "--exact", "--ignored"])
        .env_remove("RUST_TEST_NOCAPTURE");
    command
}

#[tokio::test]
#[ignore = "started by the next test"]
async fn child_that_advances_past_a_call() {
    let sleeping = bench(1);
    let _consumer = sleeping.consumer(nap).start().unwrap();
    sleeping.clock.advance(secs(60)).await;
    let hanging = bench(1);
    let _consumer = hanging.consumer(hang).start().unwrap();
    hanging.clock.advance(secs(60)).await;
}

#[test]
fn a_clock_that_passes_a_waiting_call_leaves_one_hint_in_the_captured_output() {
    let output = command("child_that_advances_past_a_call").arg("--show-output").output().unwrap();
    let captured = String::from_utf8(output.stdout).unwrap();
    assert_eq!(captured.matches("wait_for_handlers").count(), 1, "{captured}");
    assert!(captured.contains(r#"the handler `hang` with the message "m-0""#), "{captured}");
    assert!(output.stderr.is_empty());
}

#[tokio::test]
#[ignore = "started by the next test"]
async fn child_that_stops_during_a_sleep() {
    let bench = bench(1);
    let consumer = bench.consumer(nap).start().unwrap();
    bench.clock.until_idle().await;
    consumer.stop().await;
}

#[tokio::test]
async fn a_stop_that_waits_for_the_clock_says_so_while_it_hangs() {
    let mut command = tokio::process::Command::from(command("child_that_stops_during_a_sleep"));
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
    let line = bounded("the cause is printed", lines.next_line()).await.unwrap().unwrap();
    assert!(line.contains(r#"`nap` with the message "m-0""#) && line.contains("advance"), "{line}");
}

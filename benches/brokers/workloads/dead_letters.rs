//! The time and the memory of the program `windlass` on many dead letters.

use std::collections::HashMap;
use std::process::Stdio;
use std::time::Duration;

use futures::TryStreamExt;
use tokio::process::Command;
use windlass::Message;
use windlass::clock::{Clock, SystemClock, within};

use crate::report;
use crate::stage::Stage;
use crate::support::try_peak_megabytes;

/// The commands that follow each other on one queue. One dead letter in 1,000 has the cause `terminal`.
const SERIES: [&[&str]; 2] = [&["summary", "export", "redrive"], &["redrive --cause terminal"]];

fn letter(queue: &str, number: usize) -> Message {
    let cause = if number.is_multiple_of(1_000) { "terminal" } else { "retry_exhausted:4" };
    Message::new(vec![b'x'; 200])
        .with_header("windlass-cause", cause)
        .with_header("windlass-cause-detail", format!("handler_error: item {number} is out of stock"))
        .with_header("windlass-origin-queue", queue)
}

pub(super) async fn measure(stage: &Stage<'_>) {
    let (host, few) = (stage.host.unwrap(), if stage.options.is_quick { 1_000 } else { 100_000 });
    let port = if stage.round_trip.is_zero() { host.server.port() } else { host.line.port() };
    let mut first_times = HashMap::new();
    for (series, commands) in SERIES.into_iter().enumerate() {
        for count in [few, few * 10] {
            let queue = &format!("letters-{series}-{count}");
            let (broker, dead_letters) = (host.open(queue).await, format!("{queue}.dlq"));
            broker.create_queue(queue).await.unwrap();
            let letters = (0..count).map(|number| letter(queue, number));
            broker.publish_all(&dead_letters, letters).try_collect::<()>().await.unwrap();
            for command in commands {
                let (seconds, megabytes) = run(&host.server.url(port, queue), queue, command).await;
                let ratio = seconds / *first_times.entry(command).or_insert(seconds);
                let figures =
                    format!("{seconds:>6.1} s {megabytes:>5.0} MB  {ratio:>4.1} times the time for {few}");
                report::line(stage, command, &count.to_string(), &figures);
            }
            assert_eq!(broker.stats(queue).await.unwrap().ready, [count, count / 1_000][series] as u64);
            host.server.delete(&broker, queue).await;
        }
    }
}

/// Returns the seconds and the peak memory of a command.
async fn run(url: &str, queue: &str, command: &str) -> (f64, f64) {
    let mut program = Command::new(crate::support::built::cli());
    program.arg("dlq").args(command.split(' ')).arg(queue).env("WINDLASS_URL", url);
    let (start, mut peak) = (SystemClock.now(), 0.0);
    let mut child = program.stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true).spawn().unwrap();
    loop {
        peak = child.id().and_then(try_peak_megabytes).unwrap_or(peak);
        if let Some(status) = within(&SystemClock, Duration::from_millis(20), child.wait()).await {
            assert!(status.unwrap().success(), "`dlq {command}` has failed");
            return ((SystemClock.now() - start).as_secs_f64(), peak);
        }
    }
}

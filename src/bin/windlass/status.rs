//! The command `status`.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal, Write};
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};
use windlass::clock::{Clock, SystemClock};
use windlass::overview::{Counts, Overview, QueueStatus, Trend, Verdict};
use windlass::text::{age, shorten};
use windlass::{Error, ErrorKind, Result};

use super::args::Status;
use super::errors::explain;
use super::terminal::{Exit, Output, note, printable, table};
use super::views;

/// Moves the cursor of a terminal to the top, and clears the screen.
const CLEAR: &str = "\x1b[H\x1b[2J";

const INTERVAL: Duration = Duration::from_secs(2);

/// `lacks_api` is true on RabbitMQ without its management API.
pub(crate) async fn run(
    overview: Overview,
    command: &Status,
    as_json: bool,
    lacks_api: bool,
) -> Result<Output> {
    let has_names = !command.watched.queues.is_empty();
    if command.watch {
        return watch(overview, has_names, command.interval.unwrap_or(INTERVAL), as_json, lacks_api).await;
    }
    // A script may have a short timeout.
    let interval = command.interval.unwrap_or(if as_json { Duration::ZERO } else { INTERVAL });
    let mut watch = overview.watch();
    let mut statuses = check(watch.read().await, has_names)?;
    if !interval.is_zero() && statuses.iter().any(QueueStatus::has_counters) {
        SystemClock.sleep(interval).await;
        statuses = check(watch.read().await, has_names)?;
        // Two counts cannot tell a trend from a backlog that wavers.
        statuses.iter_mut().for_each(|status| status.trend = None);
    }
    Ok(describe(&statuses, lacks_api))
}

/// With names, or if no queue can be counted, the first error ends the command.
pub(crate) fn check(statuses: Result<Vec<QueueStatus>>, has_names: bool) -> Result<Vec<QueueStatus>> {
    let statuses = statuses.map_err(explain_listing)?;
    let errors: Vec<_> = statuses.iter().filter_map(|status| status.counts.as_ref().err()).collect();
    match errors.first().filter(|_| has_names || errors.len() == statuses.len()) {
        Some(first) => Err((*first).clone()),
        None => Ok(statuses),
    }
}

/// Counts until a signal arrives. Only an error of the first count ends the command, because outages pass.
async fn watch(
    overview: Overview,
    has_names: bool,
    interval: Duration,
    as_json: bool,
    lacks_api: bool,
) -> Result<Output> {
    let (mut watch, mut is_first) = (overview.watch(), true);
    let counting = async {
        loop {
            let start = SystemClock.now();
            let statuses = watch.read().await;
            let statuses =
                if std::mem::take(&mut is_first) { Ok(check(statuses, has_names)?) } else { statuses };
            // A program such as `head` may have closed the output.
            if show(statuses, as_json, lacks_api).is_err() {
                return Ok(Output::default());
            }
            // Slow counts keep the broker busy for at most a fifth of the time.
            SystemClock
                .sleep(interval.max(((SystemClock.now() - start) * 4).min(Duration::from_secs(60))))
                .await;
        }
    };
    tokio::select! {
        result = counting => result,
        () = windlass::shutdown_signal() => Ok(Output::default()),
    }
}

fn show(statuses: Result<Vec<QueueStatus>>, as_json: bool, lacks_api: bool) -> io::Result<()> {
    let output = statuses.map_or_else(
        |error| {
            Output::new("failed to read the queue counts; retrying", Value::Null)
                .with_notes([explain(&error)])
        },
        |statuses| describe(&statuses, lacks_api),
    );
    let (mut out, now) =
        (io::stdout(), SystemClock.wall().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default());
    if as_json {
        writeln!(out, "{}", output.json_line())?;
    } else {
        let clear = if out.is_terminal() { CLEAR } else { "" };
        writeln!(out, "{clear}{}\n{}\n", printable(&views::time(now.as_secs())), output.text)?;
    }
    output.notes.iter().for_each(|text| note(text));
    Ok(())
}

fn describe(statuses: &[QueueStatus], lacks_api: bool) -> Output {
    let header = [
        "queue",
        "ready",
        "delayed",
        "in flight",
        "dead letters",
        "oldest",
        "consumed",
        "in/s",
        "out/s",
        "verdict",
    ];
    let mut text =
        if statuses.is_empty() { "no queues".into() } else { table(header, statuses.iter().map(row)) };
    if text.contains(['~', '?']) {
        text += "\n\n ~ approximate, ? unknown";
        if lacks_api {
            text += "; for rates, more counts and better verdicts, pass `--admin-url http://HOST:15672`";
        } else if statuses.iter().any(|status| status.counts.is_ok() && !status.has_counters()) {
            text += "; some rates are unknown because the broker reports no ack count for those queues";
        }
    }
    if statuses.iter().any(|status| status.is_measuring) {
        text += "\n\n measuring: failing or hung handlers show only after a minute of `--watch`, or after their next retries";
    }
    if statuses.iter().any(|status| status.max_per_key.is_some()) {
        text += "\n\n";
        text += &table(
            ["keyed queue", "max per key", "busiest keys", "messages"],
            statuses.iter().flat_map(key_rows),
        );
    }
    let errors = Vec::from_iter(statuses.iter().filter_map(|status| status.counts.as_ref().err()));
    Output::new(text, Value::from_iter(statuses.iter().map(to_json)))
        .exit_if(!errors.is_empty(), Exit::Failed)
        .with_notes(errors.into_iter().map(explain).chain(remarks(statuses)))
}

/// Returns each remark once, with its queues, because one policy can match all of them.
fn remarks(statuses: &[QueueStatus]) -> impl Iterator<Item = String> {
    let mut queues = BTreeMap::<_, Vec<&str>>::new();
    for status in statuses {
        if let Some(remark) = status.remark() {
            queues.entry(remark).or_default().push(&status.queue);
        }
    }
    queues.into_iter().map(|(remark, queues)| format!("{}: {remark}", queues.join(", ")))
}

/// Names the options of this program, in place of the calls of the library.
fn explain_listing(error: Error) -> Error {
    if (error.kind(), error.operation()) != (ErrorKind::Unsupported, "list queues") {
        return error;
    }
    Error::new(ErrorKind::Invalid, "list queues").with_message(
        "RabbitMQ can list queues only through its management API; name the queues, or pass `--admin-url http://HOST:15672` \
         and set WINDLASS_ADMIN_USER and WINDLASS_ADMIN_PASSWORD",
    )
}

fn row(status: &QueueStatus) -> [String; 10] {
    let QueueStatus { queue, group, flow, .. } = status;
    let counts = status.counts.as_ref().ok();
    let cells = [
        Some(group.as_ref().map_or(queue.clone(), |group| format!("{queue} (group {group})"))),
        counts.map(|counts| counts.ready().to_string()),
        counts.map(|counts| counts.delayed().to_string()),
        counts.map(|counts| counts.in_flight().to_string()),
        counts.map(|counts| counts.dead_letters().to_string()),
        counts.and_then(describe_oldest),
        counts.and_then(|counts| counts.has_consumers).map(|has| if has { "yes" } else { "no" }.into()),
        flow.map(|flow| rate(flow.in_per_second)),
        flow.map(|flow| rate(flow.out_per_second)),
        Some(describe_verdict(status)),
    ];
    cells.map(|cell| cell.unwrap_or("?".into()))
}

fn describe_oldest(counts: &Counts) -> Option<String> {
    let oldest = counts.oldest_unfinished.max(counts.oldest_retry);
    oldest.map(age).or((counts.backlog() == 0).then(|| "-".into()))
}

fn rate(per_second: f64) -> String {
    match per_second {
        0.0 | 9.95.. => format!("~{per_second:.0}"),
        0.995.. => format!("~{per_second:.1}"),
        _ => format!("~{per_second:.2}"),
    }
}

fn describe_verdict(status: &QueueStatus) -> String {
    let verdict = match status.verdict {
        Verdict::Stuck(reason) => format!("STUCK: {reason}"),
        verdict if verdict.is_warning() => format!("WARNING: {verdict}"),
        Verdict::Unknown if status.is_measuring => "measuring".into(),
        verdict if status.is_measuring => format!("{verdict}, measuring"),
        verdict => verdict.to_string(),
    };
    match status.trend.and_then(describe_trend) {
        Some(trend) => format!("{verdict}, {trend}"),
        None => verdict,
    }
}

/// Returns at least one row for a keyed queue, so that its limit always shows.
fn key_rows(status: &QueueStatus) -> Vec<[String; 4]> {
    let Some(limit) = status.max_per_key else { return Vec::new() };
    let mut keys =
        Vec::from_iter(status.busiest_keys.iter().map(|(key, count)| (shorten(key, 80), count.to_string())));
    if keys.is_empty() {
        keys.push(("-".into(), "-".into()));
    }
    keys.into_iter().map(|(key, count)| [status.queue.clone(), limit.to_string(), key, count]).collect()
}

fn describe_trend(Trend { per_second, gone_in, .. }: Trend) -> Option<String> {
    let rate = match per_second.abs() {
        0.0 => return None,
        rate @ ..2.0 => format!("{}/min", (rate * 60.0).round().max(1.0)),
        rate => format!("{rate:.0}/s"),
    };
    Some(
        gone_in
            .map_or(format!("grows by {rate}"), |time| format!("shrinks by {rate}, gone in {}", age(time))),
    )
}

fn to_json(status @ QueueStatus { queue, group, counts, stuck, trend, .. }: &QueueStatus) -> Value {
    let known = counts.as_ref().ok();
    let mut value = json!({
        "queue": queue,
        "ready": known.and_then(|counts| counts.ready().value()),
        "delayed": known.and_then(|counts| counts.delayed().value()),
        "in_flight": known.and_then(|counts| counts.in_flight().value()),
        "dead_letters": known.and_then(|counts| counts.dead_letters().value()),
        "oldest_seconds": known.and_then(|counts| counts.oldest).map(|age| age.as_secs()),
        "oldest_unfinished_seconds": known.and_then(|counts| counts.oldest_unfinished).map(|age| age.as_secs()),
        "has_consumers": known.and_then(|counts| counts.has_consumers),
        "stuck": stuck.map(|stuck| stuck.name()),
        "verdict": status.verdict.name(),
        "in_per_second": status.flow.map(|flow| flow.in_per_second),
        "out_per_second": status.flow.map(|flow| flow.out_per_second),
        "oldest_retry_seconds": known.and_then(|counts| counts.oldest_retry).map(|age| age.as_secs()),
        "accuracy": known.map(|counts| json!({
            "ready": counts.ready().accuracy(),
            "delayed": counts.delayed().accuracy(),
            "in_flight": counts.in_flight().accuracy(),
            "dead_letters": counts.dead_letters().accuracy(),
        })),
    });
    if let Some(trend) = trend {
        value["growth_per_second"] = json!(trend.per_second);
        value["gone_in_seconds"] = json!(trend.gone_in.map(|time| time.as_secs()));
    }
    if status.is_measuring {
        value["measuring"] = json!(true);
    }
    if let Some(limit) = status.max_per_key {
        value["max_per_key"] = json!(limit);
        value["busiest_keys"] =
            status.busiest_keys.iter().map(|(key, count)| json!({ "key": key, "count": count })).collect();
    }
    if let Some(remark) = status.remark() {
        value["remark"] = json!(remark);
    }
    if let Some(group) = group {
        value["group"] = json!(group);
    }
    if let Err(error) = counts {
        value["error"] = json!(explain(error));
    }
    value
}

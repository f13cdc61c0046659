//! The command `status`.

use std::io::{self, IsTerminal, Write};
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};
use windlass::clock::{Clock, SystemClock};
use windlass::error::Chain;
use windlass::overview::{Counts, Overview, QueueStatus, Trend};
use windlass::{Error, ErrorKind, Result};

use super::terminal::{Exit, Output, age, note, printable, shorten, table};
use super::views;

/// Moves the cursor of a terminal to the top, and clears the screen.
const CLEAR: &str = "\x1b[H\x1b[2J";

/// With names, or if no queue can be counted, the first error ends the command.
pub(crate) async fn once(overview: &Overview, has_names: bool) -> Result<Output> {
    Ok(describe(&check(overview.read().await, has_names)?))
}

fn check(statuses: Result<Vec<QueueStatus>>, has_names: bool) -> Result<Vec<QueueStatus>> {
    let statuses = statuses.map_err(explain_listing)?;
    let errors: Vec<_> = statuses.iter().filter_map(|status| status.counts.as_ref().err()).collect();
    match errors.first().filter(|_| has_names || errors.len() == statuses.len()) {
        Some(first) => Err((*first).clone()),
        None => Ok(statuses),
    }
}

/// Counts until a signal arrives. Only an error of the first count ends the command, because outages pass.
pub(crate) async fn watch(
    overview: Overview,
    has_names: bool,
    interval: Duration,
    as_json: bool,
) -> Result<Output> {
    let (mut watch, mut is_first) = (overview.watch(), true);
    let counting = async {
        loop {
            let start = SystemClock.now();
            let statuses = watch.read().await;
            let statuses =
                if std::mem::take(&mut is_first) { Ok(check(statuses, has_names)?) } else { statuses };
            // A program such as `head` may have closed the output.
            if show(statuses, as_json).is_err() {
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

fn show(statuses: Result<Vec<QueueStatus>>, as_json: bool) -> io::Result<()> {
    let output = statuses.map_or_else(
        |error| {
            Output::new("the broker cannot be counted", Value::Null).with_notes([Chain(&error).to_string()])
        },
        |statuses| describe(&statuses),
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

fn describe(statuses: &[QueueStatus]) -> Output {
    let header = ["queue", "ready", "delayed", "in flight", "dead letters", "oldest", "consumed", "backlog"];
    let mut text =
        if statuses.is_empty() { "no queues".into() } else { table(header, statuses.iter().map(row)) };
    if statuses.iter().any(|status| status.max_per_key.is_some()) {
        text += "\n\n";
        text += &table(
            ["keyed queue", "max per key", "busiest keys", "messages"],
            statuses.iter().flat_map(key_rows),
        );
    }
    let errors = Vec::from_iter(statuses.iter().filter_map(|status| status.counts.as_ref().err()));
    let remarks =
        statuses.iter().filter_map(|status| Some(format!("{}: {}", status.queue, status.remark()?)));
    Output::new(text, Value::from_iter(statuses.iter().map(to_json)))
        .exit_if(!errors.is_empty(), Exit::Failed)
        .with_notes(errors.into_iter().map(|error| Chain(error).to_string()).chain(remarks))
}

/// Names the options of this program, in place of the calls of the library.
fn explain_listing(error: Error) -> Error {
    if (error.kind(), error.operation()) != (ErrorKind::Unsupported, "list queues") {
        return error;
    }
    Error::new(ErrorKind::Invalid, "list queues").with_message(
        "RabbitMQ lists queues only over its management API; name the queues, or pass `--admin-url http://HOST:15672` \
         and set WINDLASS_ADMIN_USER and WINDLASS_ADMIN_PASSWORD",
    )
}

fn row(QueueStatus { queue, group, counts, stuck, trend, .. }: &QueueStatus) -> [String; 8] {
    let name = group.as_ref().map_or(queue.clone(), |group| format!("{queue} (group {group})"));
    let cell = |read: fn(&Counts) -> Option<String>| match counts {
        Ok(counts) => read(counts).unwrap_or("-".into()),
        Err(_) => "?".into(),
    };
    let backlog =
        stuck.map(|stuck| format!("STUCK: {stuck}")).into_iter().chain(trend.and_then(describe_trend));
    [
        name,
        cell(|counts| Some(counts.ready.to_string())),
        cell(|counts| Some(counts.delayed?.to_string())),
        cell(|counts| Some(counts.in_flight?.to_string())),
        cell(|counts| Some(counts.dead_letters?.to_string())),
        cell(|counts| counts.oldest_unfinished.map(age)),
        cell(|counts| Some(if counts.has_consumers? { "yes" } else { "no" }.into())),
        backlog.reduce(|stuck, trend| format!("{stuck}, {trend}")).unwrap_or("-".into()),
    ]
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
        "ready": known.map(|counts| counts.ready),
        "delayed": known.and_then(|counts| counts.delayed),
        "in_flight": known.and_then(|counts| counts.in_flight),
        "dead_letters": known.and_then(|counts| counts.dead_letters),
        "oldest_seconds": known.and_then(|counts| counts.oldest).map(|age| age.as_secs()),
        "oldest_unfinished_seconds": known.and_then(|counts| counts.oldest_unfinished).map(|age| age.as_secs()),
        "has_consumers": known.and_then(|counts| counts.has_consumers),
        "stuck": stuck.map(|stuck| stuck.name()),
    });
    if let Some(trend) = trend {
        value["growth_per_second"] = json!(trend.per_second);
        value["gone_in_seconds"] = json!(trend.gone_in.map(|time| time.as_secs()));
    }
    if let Some(limit) = status.max_per_key {
        value["max_per_key"] = json!(limit);
        value["busiest_keys"] =
            status.busiest_keys.iter().map(|(key, count)| json!({ "key": key, "messages": count })).collect();
    }
    if let Some(remark) = status.remark() {
        value["remark"] = json!(remark);
    }
    if let Some(group) = group {
        value["group"] = json!(group);
    }
    if let Err(error) = counts {
        value["error"] = json!(Chain(error).to_string());
    }
    value
}

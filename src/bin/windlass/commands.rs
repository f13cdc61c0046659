//! The commands. They work on any broker, and return their output as text.

use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use comfy_table::{Table, presets};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};
use windlass::clock::{Clock, SystemClock};
use windlass::dead_letters::{DeadLetters, Summary};
use windlass::message::{HeaderValue, Headers};
use windlass::source::{DeadLetter, SourceOptions};
use windlass::{Broker, ErrorKind, Message, Result};

use super::args::{Cli, Command, Dlq, Selection};

pub(crate) struct Output {
    pub(crate) text: String,
    /// False if the command did not do everything. Then the user can run it again.
    pub(crate) complete: bool,
}

/// Runs a command. `confirm` asks the user a question, and returns true for yes.
pub(crate) async fn run(broker: &Broker, cli: &Cli, confirm: impl FnOnce(&str) -> bool) -> Result<Output> {
    let (options, mut complete) = (&cli.source_options(), true);
    let (value, text) = match &cli.command {
        Command::Create(command) => create(broker, &command.queues).await?,
        Command::Status { queues } => status(broker, options, queues).await?,
        Command::Dlq(Dlq::List(selection)) => show(broker, options, selection, 20, list).await?,
        Command::Dlq(Dlq::Peek(selection)) => show(broker, options, selection, 1, peek).await?,
        Command::Dlq(Dlq::Redrive { selection, rate }) => {
            let letters = select(broker, options, selection, usize::MAX).rate(rate.unwrap_or(u32::MAX));
            let summary = letters.redrive().await?;
            complete = !summary.ended_early;
            report(&summary, "redriven")
        }
        Command::Dlq(Dlq::Purge { selection, all, yes }) => {
            let letters = select(broker, options, selection, usize::MAX);
            let (count, queue) = (letters.count().await?, printable(&selection.queue));
            let selected = if *all { "all of them" } else { "those that match" };
            let question = format!("{queue} has {count} dead letters. Delete {selected}?");
            if *yes || confirm(&question) {
                let summary = letters.purge().await?;
                complete = !summary.ended_early;
                report(&summary, "deleted")
            } else {
                complete = false;
                (Value::Null, "nothing deleted; confirm with `y`, or pass `--yes`".to_owned())
            }
        }
    };
    Ok(Output { text: if cli.json { format!("{value:#}") } else { text }, complete })
}

fn select(
    broker: &Broker,
    options: &SourceOptions,
    selection: &Selection,
    default_limit: usize,
) -> DeadLetters {
    let style = ProgressStyle::with_template("{wide_bar} {pos}/{len}, {eta} left");
    let bar = ProgressBar::new(0).with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
    let mut letters = DeadLetters::new(broker, &selection.queue)
        .options(options.clone())
        .older_than(selection.older_than.unwrap_or_default())
        .newer_than(selection.newer_than.unwrap_or(Duration::MAX))
        .limit(selection.limit.unwrap_or(default_limit))
        .until(windlass::shutdown_signal())
        .on_progress(move |summary| {
            bar.set_length(summary.total);
            bar.set_position(seen(summary));
        });
    for cause in &selection.causes {
        letters = letters.cause(cause);
    }
    for id in &selection.ids {
        letters = letters.id(id);
    }
    letters
}

async fn create(broker: &Broker, queues: &[String]) -> Result<(Value, String)> {
    broker.create_queues(queues).await?;
    let lines: Vec<_> = queues.iter().map(|queue| format!("queue {} exists", printable(queue))).collect();
    Ok((queues.iter().map(|queue| json!({ "queue": queue })).collect(), lines.join("\n")))
}

async fn status(broker: &Broker, options: &SourceOptions, queues: &[String]) -> Result<(Value, String)> {
    let (mut values, mut rows) = (Vec::new(), Vec::new());
    for queue in queues {
        let stats = broker.stats_with(queue, options).await?;
        let dead_letters = match DeadLetters::new(broker, queue).options(options.clone()).count().await {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            count => Some(count?),
        };
        let number = |count: Option<u64>| count.map_or("-".to_owned(), |count| count.to_string());
        rows.push([
            queue.clone(),
            stats.ready.to_string(),
            number(stats.delayed),
            number(stats.in_flight),
            number(dead_letters),
        ]);
        values.push(json!({
            "queue": queue,
            "ready": stats.ready,
            "delayed": stats.delayed,
            "in_flight": stats.in_flight,
            "dead_letters": dead_letters,
        }));
    }
    Ok((values.into(), table(["queue", "ready", "delayed", "in flight", "dead letters"], rows)))
}

async fn show(
    broker: &Broker,
    options: &SourceOptions,
    selection: &Selection,
    default_limit: usize,
    print: fn(&[Message]) -> String,
) -> Result<(Value, String)> {
    let messages = select(broker, options, selection, default_limit).list().await?;
    let text = match &messages[..] {
        [] if selection.has_filter() => "no match among the first 10,000 dead letters".to_owned(),
        [] => "no dead letters".to_owned(),
        messages => print(messages),
    };
    Ok((messages.iter().map(to_json).collect(), text))
}

fn list(messages: &[Message]) -> String {
    let now = SystemClock.wall();
    let rows = messages.iter().map(|message| {
        let letter = DeadLetter::of(message);
        let cell = |text: &dyn Fn(&DeadLetter) -> String| letter.as_ref().map_or("-".to_owned(), text);
        let age = |letter: &DeadLetter| {
            let age = now.duration_since(letter.at).unwrap_or_default();
            humantime::format_duration(Duration::from_secs(age.as_secs())).to_string()
        };
        [
            message.id().to_owned(),
            cell(&|letter| format!("{:.60}", letter.cause.to_string())),
            cell(&|letter| letter.attempts.to_string()),
            cell(&age),
        ]
    });
    table(["id", "cause", "attempts", "age"], rows)
}

/// Shows the headers, which include the reason, and the bodies.
fn peek(messages: &[Message]) -> String {
    let texts = messages.iter().map(|message| {
        let headers = message.headers().iter().map(|(name, value)| {
            let value = to_json_value(value);
            [name.to_owned(), value.as_str().map_or_else(|| value.to_string(), str::to_owned)]
        });
        let body = String::from_utf8_lossy(message.body());
        let body: Vec<_> = body.lines().map(printable).collect();
        format!("{}\n\n{}\n", table(["id", message.id()], headers), body.join("\n"))
    });
    texts.collect::<Vec<_>>().join("\n")
}

fn to_json(message: &Message) -> Value {
    let letter = DeadLetter::of(message);
    let text = std::str::from_utf8(message.body()).ok();
    json!({
        "id": message.id(),
        "cause": letter.as_ref().map(|letter| letter.cause.code()),
        "attempts": letter.as_ref().map(|letter| letter.attempts),
        "content_type": message.content_type(),
        "content_encoding": message.content_encoding(),
        "headers": to_json_object(message.headers()),
        "body": text,
        "body_base64": text.is_none().then(|| STANDARD.encode(message.body())),
    })
}

fn to_json_object(headers: &Headers) -> Value {
    let headers = headers.iter().map(|(name, value)| (name.to_owned(), to_json_value(value)));
    Value::Object(headers.collect())
}

fn to_json_value(value: &HeaderValue) -> Value {
    match value {
        HeaderValue::Bool(value) => json!(value),
        HeaderValue::F32(value) => json!(value),
        HeaderValue::F64(value) => json!(value),
        HeaderValue::Text(text) => json!(text),
        HeaderValue::Timestamp(seconds) => json!(time(*seconds)),
        HeaderValue::List(values) => values.iter().map(to_json_value).collect(),
        HeaderValue::Table(headers) => to_json_object(headers),
        other => other.as_i64().map_or_else(|| json!(format!("{other:?}")), |number| json!(number)),
    }
}

/// Returns a time in the format of RFC 3339, at most the end of the year 9999.
fn time(seconds: u64) -> String {
    let seconds = Duration::from_secs(seconds.min(253_402_300_799));
    humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + seconds).to_string()
}

fn report(summary: &Summary, done: &str) -> (Value, String) {
    let Summary { total, done: count, kept, foreign, .. } = *summary;
    let mut text = format!("{count} of {total} dead letters {done}");
    for (count, reason) in [
        (kept, "kept, because they do not match"),
        (foreign, "kept, because they have no readable reason or come from another queue"),
        (total.saturating_sub(seen(summary)), "not reached"),
    ] {
        if count > 0 {
            text += &format!("\n{count} {reason}");
        }
    }
    (json!({ "total": total, done: count, "kept": kept, "foreign": foreign }), text)
}

fn seen(summary: &Summary) -> u64 {
    summary.done + summary.kept + summary.foreign
}

fn table<const N: usize>(header: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_header(header.map(printable));
    table.add_rows(rows.into_iter().map(|row| row.map(|cell| printable(&cell))));
    table.trim_fmt()
}

/// Escapes characters that can control a terminal.
pub(crate) fn printable(text: &str) -> String {
    let escape = |char: char| match char {
        '"' | '\'' | '\\' => char.to_string(),
        _ => char.escape_debug().to_string(),
    };
    text.chars().map(escape).collect()
}

//! The commands `publish`, `move` and `relay`.

use std::io::{self, IsTerminal, SeekFrom};
use std::path::Path;

use serde::de::IgnoredAny;
use serde_json::json;
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncSeekExt, BufReader};
use windlass::json_lines::{Import, Imported};
use windlass::overview::{Count, Counts, Overview};
use windlass::source::SourceOptions;
use windlass::transfer::Transfer;
use windlass::{Broker, Error, ErrorKind, Message, QueueConsumer, Result, outbox};

use super::args::{Move, Publish, Relay};
use super::errors::explain;
use super::terminal::{self, Exit, Output, Progress, note, printable, several, stop_signal, warn_of};

/// The size of the buffer for the input of `publish`.
const BUFFER: usize = 256 << 10;

/// The number of refused messages that a move names.
const MAX_NAMED: usize = 20;

pub(crate) async fn publish(broker: &Broker, command: &Publish) -> Result<Output> {
    if command.dry_run {
        check_destination(broker, &command.queue).await?;
    }
    let Imported { published, bad_lines, next_line, .. } = match &command.message {
        Some(body) => publish_one(broker, command, body).await?,
        None => publish_lines(broker, command).await?,
    };
    let verb = if command.dry_run { "would be published" } else { "published" };
    let mut text = format!("{} {verb} to {}", several(published, "message"), printable(&command.queue));
    if bad_lines > 0 {
        text += &format!("\n{} skipped", several(bad_lines, "bad line"));
    }
    let mut json = json!({ "published": published, "bad_lines": bad_lines, "dry_run": command.dry_run });
    if let Some(line) = next_line {
        json["next_line"] = line.into();
        text += &format!("\nstopped before line {line}");
        // After a dry run, the earlier lines still have to be published.
        if !command.dry_run {
            text += &format!("; to resume, run the command on the same input with `--start-line {line}`");
        }
    }
    let found_nothing = published == 0 && bad_lines == 0 && next_line.is_none();
    let past_the_end = command
        .start_line
        .filter(|_| found_nothing)
        .map(|line| format!("the input has no messages at or after line {line}; check `--start-line`"));
    let output = Output::new(text, json).with_notes(past_the_end).exit_if(bad_lines > 0, Exit::Invalid);
    Ok(output.exit_if(next_line.is_some(), Exit::Incomplete))
}

async fn publish_one(broker: &Broker, command: &Publish, body: &str) -> Result<Imported> {
    let mut message = command.id.iter().fold(Message::new(body.to_owned()), Message::with_id);
    message =
        command.headers.iter().fold(message, |message, (name, value)| message.with_header(name, &**value));
    message = command.key.iter().fold(message, Message::with_key);
    message = command.priority.into_iter().fold(message, Message::with_priority);
    if serde_json::from_str::<IgnoredAny>(body).is_ok() {
        message = message.with_content_type("application/json");
    } else if body.is_empty() {
        note("the body is empty, so the message is published without content");
    } else if body.starts_with(['{', '[']) {
        note("the body looks like JSON but is not valid JSON, so it is published as plain text");
    }
    let has_ending = [".json", ".jsonl", ".ndjson"].iter().any(|ending| body.ends_with(ending));
    if body == "-" || Path::new(body).is_file() || has_ending && !body.contains([' ', '"']) {
        let source = if body == "-" { "standard input" } else { "a file" };
        note(&format!(
            "the body is the literal text `{body}`; to read messages from {source} instead, pass \
             `--file {body}`"
        ));
    }
    match command.delay {
        _ if command.dry_run => {}
        Some(delay) => broker.publish_after(&command.queue, message, delay).await?,
        None => broker.publish(&command.queue, message).await?,
    }
    let mut imported = Imported::default();
    imported.published = 1;
    Ok(imported)
}

async fn publish_lines(broker: &Broker, command: &Publish) -> Result<Imported> {
    let invalid = |text| Error::new(ErrorKind::Invalid, "publish").with_message(text);
    let file = match command.file.as_ref().filter(|file| file.as_os_str() != "-") {
        Some(file) => Some(File::open(file).await.map_err(|error| {
            invalid("cannot read the input file")
                .with_context("file", file.display().to_string())
                .with_source(error)
        })?),
        None if command.file.is_none() && io::stdin().is_terminal() => {
            return Err(invalid(
                "nothing to publish; pass a message body, or provide JSON Lines with `--file` or on standard input",
            ));
        }
        None => redirected_input(),
    };
    let mut import = Import::new(broker, &command.queue).until(stop_signal().cancelled_owned());
    import = command.start_line.into_iter().fold(import, Import::start_line);
    import = command.headers.iter().fold(import, |import, (name, value)| import.header(name, &**value));
    import = command.key.iter().fold(import, Import::key);
    import = command.priority.into_iter().fold(import, Import::priority);
    import = command.max_line_bytes.into_iter().fold(import, Import::max_line_bytes);
    import = command.delay.into_iter().fold(import, Import::delay);
    let input: Box<dyn AsyncRead + Unpin> = match file {
        Some(file) if command.dry_run => Box::new(file),
        Some(file) => Box::new(check_file(&import, file).await?),
        None => Box::new(tokio::io::stdin()),
    };
    let (import, input) =
        (import.on_bad_line(|error| note(&explain(error))), BufReader::with_capacity(BUFFER, input));
    if command.dry_run { import.check(input).await } else { import.run(input).await }
}

/// Returns standard input if it is a file, as after `<`.
fn redirected_input() -> Option<File> {
    #[cfg(unix)]
    let file = std::os::fd::AsFd::as_fd(&io::stdin()).try_clone_to_owned().ok().map(std::fs::File::from);
    #[cfg(not(unix))]
    let file = None::<std::fs::File>;
    file.filter(|file| file.metadata().is_ok_and(|found| found.is_file())).map(File::from_std)
}

/// Refuses a file that has no JSON Lines, before any of its lines is published. A pipe can be read only once.
async fn check_file(import: &Import, mut file: File) -> Result<File> {
    let failed = |error| Error::new(ErrorKind::Other, "read input").with_source(error);
    if !file.metadata().await.map_err(failed)?.is_file() {
        return Ok(file);
    }
    let start = file.stream_position().await.map_err(failed)?;
    match import.check(BufReader::with_capacity(BUFFER, &mut file)).await {
        Err(error) if error.operation() == "read input" => Err(error.with_context("published", "nothing")),
        // The run names the bad lines, and publishes the good ones.
        _ => file.seek(SeekFrom::Start(start)).await.map(|_| file).map_err(failed),
    }
}

pub(crate) async fn transfer(
    from: &Broker,
    options: &SourceOptions,
    other: Option<&Broker>,
    command: &Move,
) -> Result<Output> {
    let to = other.unwrap_or(from);
    let Move { queue, destination, limit, rate, dry_run, .. } = command;
    let elsewhere = other.map(|to| format!(" on another broker ({})", to.system())).unwrap_or_default();
    let route = printable(&format!("from {queue} to {destination}{elsewhere}"));
    let mut transfer = Transfer::new(from, queue, to, destination).options(options.clone());
    if *dry_run {
        warn_of(&transfer.caveats(), queue);
        let (counts, ()) = tokio::try_join!(count(from, queue, options), check_destination(to, destination))?;
        return Ok(preview_move(&counts, *limit, &route));
    }
    let bar = Progress::new();
    transfer = transfer.until(stop_signal().cancelled_owned()).on_progress(move |progress| {
        bar.set(progress.moved, progress.total);
    });
    transfer = limit.iter().copied().fold(transfer, Transfer::limit);
    let progress = rate.iter().copied().fold(transfer, Transfer::rate).run().await?;

    let (moved, refused, left) = (progress.moved, progress.refused.len(), progress.left);
    let mut text = format!("{} moved {route}", several(moved, "message"));
    if refused > 0 {
        text += &format!(
            "\n{refused} refused by the destination and kept in the source queue; showing the first {} errors",
            refused.min(MAX_NAMED)
        );
    }
    if progress.ended_early && left > refused as u64 {
        text += &format!(
            "\n{} left in the source queue, including any delayed messages; run the command again to move them",
            left - refused as u64
        );
    }
    let output =
        Output::new(text, json!({ "moved": moved, "refused": refused, "left": left, "dry_run": false }));
    let notes = progress.refused.iter().take(MAX_NAMED).map(explain);
    Ok(output.with_notes(notes).exit_if(progress.ended_early, Exit::Incomplete))
}

pub(crate) async fn relay(
    database: &Broker,
    options: &SourceOptions,
    to: &Broker,
    Relay { queue, max_concurrent, .. }: &Relay,
) -> Result<Output> {
    let stop = stop_signal();
    let relay = outbox::relay(database.source_with(queue, options).await?, to.clone());
    let relay = max_concurrent.iter().copied().fold(relay, QueueConsumer::max_concurrent);
    note(&format!("relaying messages from {queue} to {}; press Ctrl-C to stop", to.system()));
    let stats = relay.run(stop.cancelled_owned()).await?.stats;
    let (published, refused) = (stats.acked, stats.dead_lettered);
    let text = format!("{} published, {refused} dead-lettered", several(published, "message"));
    Ok(Output::new(text, json!({ "published": published, "dead_lettered": refused })))
}

/// Returns an error if the queue is known to be missing. A publisher may lack the permission or the group to count it.
async fn check_destination(broker: &Broker, queue: &str) -> Result<()> {
    match broker.stats(queue).await {
        Err(error) if !matches!(error.kind(), ErrorKind::Refused | ErrorKind::Invalid) => Err(error),
        _ => Ok(()),
    }
}

async fn count(broker: &Broker, queue: &str, options: &SourceOptions) -> Result<Counts> {
    let mut statuses = Overview::new(broker).queues([queue]).options(options.clone()).read().await?;
    statuses.pop().ok_or_else(|| Error::new(ErrorKind::NotFound, "move").with_context("queue", queue))?.counts
}

fn preview_move(counts: &Counts, limit: Option<usize>, route: &str) -> Output {
    let moved = limit.map_or(counts.backlog(), |limit| counts.backlog().min(limit as u64));
    // A message in flight moves only if its consumer returns it.
    let is_exact = counts.ready().is_exact() && Some(moved) <= counts.ready().value();
    let total = if is_exact { Count::Exact(moved) } else { Count::Approximate(moved) };
    let left = counts.backlog() - moved + counts.delayed().value().unwrap_or(0);
    let delayed = (counts.delayed().value() != Some(0)).then(|| {
        format!(
            "the move would skip {} with a delay and, if the queue is keyed, any later messages with the same \
             keys; run the move again after the delays have ended",
            terminal::messages(counts.delayed())
        )
    });
    let json = json!({ "moved": moved, "refused": 0, "left": left, "dry_run": true });
    Output::new(format!("{} would be moved {route}", terminal::messages(total)), json)
        .with_accuracy(total)
        .with_notes(delayed)
}

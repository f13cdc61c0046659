//! The subcommands of `messages`, and the commands `empty` and `delete`, which present `windlass::live`.

use std::time::SystemTime;

use serde_json::{Value, json};
use windlass::clock::{Clock, SystemClock};
use windlass::live::{Plan, Scope, WaitingMessage, WaitingMessages};
use windlass::overview::Count;
use windlass::source::SourceOptions;
use windlass::text::age;
use windlass::{Broker, Result};

use super::args::live::{Messages, Selection, filtered};
use super::args::registry::Registry;
use super::args::{Consent, WholeQueue};
use super::bodies::{self, Shown};
use super::terminal::{
    self, Exit, Output, Progress, cell, confirm, note, printable, sparse_table, stop_signal,
};
use super::views;

/// The texts of a repair.
struct Words {
    /// Gets the queue, and a text such as "3 messages".
    question: fn(&str, &str) -> String,
    /// Also the name of the number in JSON.
    done: &'static str,
}

pub(crate) async fn run(
    broker: &Broker,
    options: &SourceOptions,
    registry: &Registry,
    command: &Messages,
) -> Result<Output> {
    let selection @ Selection { queue, filter, .. } = command.selection();
    let messages = filtered!(WaitingMessages::new(broker, queue).options(options.clone()), filter);
    let messages = match (selection.ready, selection.delayed) {
        (true, _) => messages.ready(),
        (_, true) => messages.delayed(),
        _ if selection.in_flight => messages.in_flight(),
        _ => messages,
    };
    let limited = || messages.clone().limit(filter.limit.unwrap_or(usize::MAX));
    match *command {
        Messages::List(_) => {
            let view = if selection.in_flight { list_in_flight } else { list };
            show(messages, selection, registry, 20, view).await
        }
        Messages::Peek { full, .. } => {
            let peek = |all: &[WaitingMessage], shown: &[Shown]| {
                let facts = all.iter().map(|waiting| {
                    let known = [("attempt", waiting.message.attempt().to_string()), ("due", due(waiting))];
                    known
                        .into_iter()
                        .chain(waiting.last_error.clone().map(|error| ("last error", error)))
                        .collect()
                });
                views::peek(shown.iter().zip(facts), full)
            };
            show(messages, selection, registry, 1, peek).await
        }
        Messages::RunNow { consent, .. } => {
            let words = Words {
                question: |queue, messages| format!("Make {messages} in {queue} ready for delivery now?"),
                done: "made ready",
            };
            carry_out(limited().plan_run_now().await?, queue, consent, &words).await
        }
        Messages::Delete { consent, .. } => {
            let words = Words {
                question: |queue, messages| format!("Delete {messages} matching the filter from {queue}?"),
                done: "deleted",
            };
            // The command line has demanded a filter, which can also be a limit or a state.
            carry_out(limited().all().plan_delete().await?, queue, consent, &words).await
        }
    }
}

pub(crate) async fn empty(
    broker: &Broker,
    options: &SourceOptions,
    WholeQueue { queue, consent }: &WholeQueue,
) -> Result<Output> {
    let words = Words {
        question: |queue, messages| format!("Empty {queue} and delete {messages}?"),
        done: "deleted",
    };
    carry_out(Plan::empty_queue(broker, queue, options).await?, queue, *consent, &words).await
}

pub(crate) async fn delete(
    broker: &Broker,
    options: &SourceOptions,
    WholeQueue { queue, consent }: &WholeQueue,
) -> Result<Output> {
    let repair = Plan::delete_queue(broker, queue, options).await?;
    repair.caveats().iter().for_each(|caveat| note(caveat));
    let (mut count, mut total) = (repair.count(), repair.total());
    if !consent.dry_run {
        let question = format!("Delete the queue {queue} with {}?", terminal::messages(total));
        if !consent.yes && !confirm(question, &stop_signal()).await {
            return Ok(Output::unconfirmed("deleted"));
        }
        (count, total) = run_and_count(if consent.yes { repair.whatever_it_holds() } else { repair }).await?;
    }
    let verb = if consent.dry_run { "would be deleted" } else { "deleted" };
    let kept = if queue.ends_with(".dlq") { "" } else { "; its dead-letter queue is kept" };
    let text = format!("queue {} {verb} with {}{kept}", printable(queue), terminal::messages(total));
    Ok(Output::new(text, json!({ "deleted": count, "dry_run": consent.dry_run })).with_accuracy(total))
}

/// Returns the number of changed messages, alone and with its accuracy.
async fn run_and_count(repair: Plan) -> Result<(u64, Count)> {
    let accuracy = if repair.reports_estimate() { Count::Approximate } else { Count::Exact };
    repair.run().await.map(|changed| (changed, accuracy(changed)))
}

/// Shows the filters of a plan for `count` messages, and the first of those.
pub(crate) fn show_scope(Scope { filters, first }: &Scope, count: u64) {
    if !filters.is_empty() {
        note(&format!("filter: {}", filters.join(", and ")));
    }
    first.iter().for_each(|message| note(&format!("selected: {message}")));
    if !first.is_empty() && count > first.len() as u64 {
        note(&format!("and {} more", count - first.len() as u64));
    }
}

/// Shows a plan, asks for a confirmation unless the flags skip it, and runs the plan.
async fn carry_out(
    repair: Plan,
    queue: &str,
    Consent { yes, dry_run }: Consent,
    Words { question, done }: &Words,
) -> Result<Output> {
    repair.caveats().iter().for_each(|caveat| note(caveat));
    let count = repair.count();
    let total = repair.total();
    if dry_run || !yes {
        show_scope(repair.scope(), count);
    }
    let stop = stop_signal();
    let json = |changed: u64| json!({ "found": count, done.replace(' ', "_"): changed, "dry_run": dry_run });
    if dry_run {
        return Ok(Output::new(format!("{} would be {done}", terminal::messages(total)), json(count))
            .with_accuracy(total));
    }
    let is_needed = total != Count::Exact(0);
    if is_needed && !yes && !confirm(question(queue, &terminal::messages(total)), &stop).await {
        return Ok(Output::unconfirmed(done));
    }
    let bar = Progress::new();
    let repair = repair.until(stop.cancelled_owned()).on_progress(move |changed| bar.set(changed, count));
    // An empty plan was not confirmed, so it must not run: a broker that purges would take messages that it has not counted.
    let (changed, result) = if is_needed { run_and_count(repair).await? } else { (0, total) };
    let mut text = format!("{} {done}", terminal::messages(result));
    let is_incomplete = total.is_exact() && changed < count;
    if is_incomplete {
        text += &format!("\n{} not processed; check what remains with `windlass status`", count - changed);
    } else if total.is_exact() && changed > count {
        text +=
            &format!("\n{} more than counted, because this broker also deletes later ones", changed - count);
    }
    Ok(Output::new(text, json(changed)).with_accuracy(result).exit_if(is_incomplete, Exit::Incomplete))
}

/// Shows the first matches. Looks for one more, to know if these are all.
async fn show(
    messages: WaitingMessages,
    selection: &Selection,
    registry: &Registry,
    default_limit: usize,
    view: impl Fn(&[WaitingMessage], &[Shown]) -> String,
) -> Result<Output> {
    let viewer = registry.viewer()?;
    let limit = selection.filter.limit.unwrap_or(default_limit);
    let mut all = messages.clone().limit(limit.saturating_add(1)).list().await?;
    let caveats = messages.caveats().await?;
    let more = all.get(limit).map(|next| {
        let delayed = if next.is_delayed || selection.in_flight {
            ""
        } else {
            ", or pass `--delayed` to see delayed messages"
        };
        format!("showing only the first {limit}; raise `--limit` to see more{delayed}")
    });
    all.truncate(limit);
    let shown =
        Shown::all(all.iter().map(|waiting| waiting.message.clone()).collect(), viewer.as_ref()).await;
    let text = match caveats.first() {
        _ if !all.is_empty() || more.is_some() => view(&all, &shown),
        Some(_) => "no messages to list, but retries may be waiting; pass `--in-flight` to see them".into(),
        None if selection.in_flight => "no messages in flight".into(),
        None => "no waiting messages".into(),
    };
    let json = all.iter().zip(&shown).map(|(waiting, shown)| to_json(waiting, shown, selection.in_flight));
    Ok(Output::new(text, Value::from_iter(json)).with_notes(more).with_notes(caveats))
}

fn list_in_flight(all: &[WaitingMessage], shown: &[Shown]) -> String {
    let rows = all.iter().zip(shown).map(|(waiting @ WaitingMessage { message, .. }, shown)| {
        let held = match (waiting.fetched_at, waiting.due_at) {
            (Some(time), _) => age_of(time),
            (None, Some(time)) => format!("at most {}", age_of(time)),
            (None, None) => "?".into(),
        };
        [views::id(message), views::key(message), views::priority(message), held, preview(shown)]
    });
    sparse_table(&["key", "priority"], ["id", "key", "priority", "in flight for", "body"], rows)
}

fn age_of(time: SystemTime) -> String {
    age(SystemClock.wall().duration_since(time).unwrap_or_default())
}

fn list(all: &[WaitingMessage], shown: &[Shown]) -> String {
    let rows = all.iter().zip(shown).map(|(waiting @ WaitingMessage { message, .. }, shown)| {
        [
            views::id(message),
            views::key(message),
            views::priority(message),
            if waiting.is_delayed { "delayed" } else { "ready" }.into(),
            due(waiting),
            message.attempt().to_string(),
            waiting.last_error.as_ref().map_or("-".into(), |error| cell(error, 60)),
            preview(shown),
        ]
    });
    sparse_table(
        &["key", "priority"],
        ["id", "key", "priority", "state", "due", "attempt", "last error", "body"],
        rows,
    )
}

fn preview(shown: &Shown) -> String {
    if let Some(decoded) = shown.decoded.as_ref().filter(|decoded| decoded.json().is_none()) {
        return format!("(schema {})", decoded.id);
    }
    str::from_utf8(bodies::start(shown.body(), 200)).map_or("(binary)".into(), |text| cell(text, 40))
}

fn due(WaitingMessage { due_at, .. }: &WaitingMessage) -> String {
    match due_at.map(|time| time.duration_since(SystemClock.wall())) {
        Some(Ok(left)) => format!("in {}", age(left)),
        Some(Err(past)) => format!("{} ago", age(past.duration())),
        None => "-".into(),
    }
}

fn time_to_json(time: Option<SystemTime>) -> Value {
    let since_epoch = time.and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
    since_epoch.map(|time| views::time(time.as_secs())).into()
}

fn to_json(waiting: &WaitingMessage, shown: &Shown, is_in_flight: bool) -> Value {
    let mut json = views::content_to_json(shown);
    if is_in_flight {
        json["state"] = "in_flight".into();
        json["fetched_at"] = time_to_json(waiting.fetched_at);
    } else {
        json["state"] = if waiting.is_delayed { "delayed" } else { "ready" }.into();
    }
    json["due_at"] = time_to_json(waiting.due_at);
    json["attempt"] = waiting.message.attempt().into();
    json["error"] = waiting.last_error.clone().into();
    json
}

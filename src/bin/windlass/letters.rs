//! The subcommands of `dlq`, which present `windlass::dead_letters`. `dlq edit` is in `editing.rs`.

use std::io::{self, BufWriter, IsTerminal, Write};
use std::ops::ControlFlow;
use std::sync::Arc;

use serde_json::{Value, json};
use windlass::broker::Copying;
use windlass::dead_letters::{DeadLetters, Plan, Summary};
use windlass::overview::Count;
use windlass::source::SourceOptions;
use windlass::{Broker, Error, ErrorKind, Result, json_lines};

use super::args::Consent;
use super::args::letters::{Dlq, Selection};
use super::args::live::filtered;
use super::args::registry::Registry;
use super::bodies::Shown;
use super::live::show_scope;
use super::terminal::{Exit, Output, Progress, amount, confirm, stop_signal, warn_of};
use super::{editing, views};

pub(crate) async fn run(
    broker: &Broker,
    options: &SourceOptions,
    registry: &Registry,
    command: &Dlq,
) -> Result<Output> {
    let (selection, progress, stop) = (command.selection(), Arc::new(Progress::new()), stop_signal());
    let mut letters = select(broker, options, selection).until(stop.clone().cancelled_owned());
    if matches!(command, Dlq::Redrive { include_unknown_origin: true, .. }) {
        letters = letters.include_unknown_origin();
    }
    if matches!(command, Dlq::Redrive { include_expired: true, .. } | Dlq::Edit { include_expired: true, .. })
    {
        letters = letters.include_expired();
    }
    // The command line has demanded `--all` or a filter, which can also be a limit. An edit demands a single match.
    letters = letters.all();
    // The bar would mix with the lines of an export.
    if !matches!(command, Dlq::Export(_)) || !io::stdout().is_terminal() {
        let progress = Arc::clone(&progress);
        letters = letters.on_progress(move |summary| progress.set(summary.seen(), summary.total));
    }
    match command {
        Dlq::Summary(_) => {
            let breakdown = letters.breakdown().await?;
            Ok(with_unread(views::breakdown(&breakdown), &breakdown.summary))
        }
        Dlq::List(_) => Ok(show(letters, selection, registry, 20, views::list)
            .await?
            .exit_if(stop.is_cancelled(), Exit::Incomplete)),
        Dlq::Peek { full, .. } => {
            let peek = |all: &[Shown]| views::peek(all.iter().map(|shown| (shown, Vec::new())), *full);
            Ok(show(letters, selection, registry, 1, peek)
                .await?
                .exit_if(stop.is_cancelled(), Exit::Incomplete))
        }
        Dlq::Edit { changes, consent, .. } => {
            // A second match shows that the selection is not clear. A bar would mix with the editor.
            let letters = letters.limit(selection.filter.limit.unwrap_or(2).min(2)).on_progress(|_| {});
            editing::run(letters, &selection.queue, changes, *consent, &stop).await
        }
        Dlq::Export(_) => {
            warn_of(&broker.caveats(Copying::Export, &selection.queue), &selection.queue);
            export(&letters).await
        }
        Dlq::Redrive { dry_run: true, .. } => {
            let plan = letters.plan_redrive().await?;
            warn_of(&plan.caveats(), &selection.queue);
            Ok(preview(&plan, "redriven"))
        }
        Dlq::Redrive { rate, .. } => {
            let summary = rate.iter().copied().fold(letters, DeadLetters::rate).redrive().await?;
            Ok(report(&summary, "redriven")
                .exit_if(summary.done == 0 && summary.left_behind > 0, Exit::Incomplete))
        }
        Dlq::Purge { consent: Consent { dry_run: true, .. }, .. } => {
            Ok(preview(&letters.plan_purge().await?, "deleted"))
        }
        Dlq::Purge { consent: Consent { yes: true, .. }, .. } => {
            Ok(report(&letters.purge().await?, "deleted"))
        }
        Dlq::Purge { .. } => {
            let plan = letters.plan_purge().await?;
            let planned = plan.breakdown().summary;
            progress.clear();
            show_scope(plan.scope(), planned.done);
            if stop.is_cancelled()
                || planned.done > 0 && !confirm(question(&selection.queue, &planned), &stop).await
            {
                return Ok(Output::unconfirmed("deleted"));
            }
            Ok(report(&plan.run().await?, "deleted"))
        }
    }
}

fn select(broker: &Broker, options: &SourceOptions, selection: &Selection) -> DeadLetters {
    let Selection { queue, causes, filter, older_than, newer_than, newest_first } = selection;
    let mut letters = filtered!(DeadLetters::new(broker, queue).options(options.clone()), filter);
    letters = if causes.is_empty() { letters } else { letters.any_of(causes, DeadLetters::cause) };
    letters = if *newest_first { letters.newest_first() } else { letters };
    letters = older_than.iter().copied().fold(letters, DeadLetters::older_than);
    letters = newer_than.iter().copied().fold(letters, DeadLetters::newer_than);
    filter.limit.iter().copied().fold(letters, DeadLetters::limit)
}

/// Shows the first matches. Looks for one more, to know if these are all.
async fn show(
    letters: DeadLetters,
    selection: &Selection,
    registry: &Registry,
    default_limit: usize,
    view: impl Fn(&[Shown]) -> String,
) -> Result<Output> {
    let viewer = registry.viewer()?;
    let (limit, mut messages) = (selection.filter.limit.unwrap_or(default_limit), Vec::new());
    let keep = |message| {
        messages.push(message);
        ControlFlow::Continue(())
    };
    let summary = letters.limit(limit.saturating_add(1)).scan(keep).await?;
    let more = (messages.len() > limit).then(|| {
        format!(
            "showing only the first {limit}; raise `--limit` to see more, or count them with `dlq summary`"
        )
    });
    messages.truncate(limit);
    let messages = Shown::all(messages, viewer.as_ref()).await;
    let text = match (&messages[..], summary.total) {
        ([], _) if summary.ended_early && summary.seen() == 0 => "no dead letter could be read".to_owned(),
        ([], 0) => "no dead letters".to_owned(),
        ([], _) if more.is_none() => format!("no match among {} dead letters", summary.seen()),
        (messages, _) => view(messages),
    };
    let output = Output::new(text, Value::from_iter(messages.iter().map(views::to_json)));
    Ok(output.with_notes(more.into_iter().chain(unread(&summary))))
}

async fn export(letters: &DeadLetters) -> Result<Output> {
    let (mut output, mut written) = (BufWriter::with_capacity(64 << 10, io::stdout()), Ok(()));
    let write = |message| {
        written = writeln!(output, "{}", json_lines::write(&message));
        if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    };
    let summary = letters.scan(write).await?;
    match written.and_then(|()| output.flush()) {
        Ok(()) => {
            let note = format!("{} exported", views::share(&summary));
            Ok(with_unread(Output::default().with_notes([note]), &summary))
        }
        // A program such as `head` has read enough.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
            Ok(Output { exit: Exit::Incomplete, ..Output::default() })
        }
        Err(error) => Err(Error::new(ErrorKind::Other, "export")
            .with_message("failed to write the output, so the export is incomplete")
            .with_source(error)),
    }
}

/// Returns a note if the command ended before it had read all dead letters.
fn unread(summary: &Summary) -> Option<String> {
    let count = amount(summary.unseen());
    summary.ended_early.then(|| {
        format!(
            "{count} dead letters were not read, because the command was stopped or another consumer is \
             holding them; run the command again later"
        )
    })
}

fn with_unread(output: Output, summary: &Summary) -> Output {
    output.with_notes(unread(summary)).exit_if(summary.ended_early, Exit::Incomplete)
}

fn question(queue: &str, summary @ Summary { done, ended_early, .. }: &Summary) -> String {
    let total = amount(summary.total());
    let doubt = if *ended_early { ", but not all of them could be read" } else { "" };
    let letters = if summary.total().value() == Some(1) { "dead letter" } else { "dead letters" };
    let verb = if *done == 1 { "matches" } else { "match" };
    format!("{queue} has {total} {letters}{doubt}. Delete the {done} that {verb}?")
}

/// Describes a dry run. `done` is "redriven" or "deleted", and is also the name of the number in JSON.
fn preview(plan: &Plan, done: &str) -> Output {
    let (breakdown, summary) = (plan.breakdown(), &plan.breakdown().summary);
    let groups =
        if breakdown.groups.is_empty() { String::new() } else { views::groups(&breakdown.groups) + "\n\n" };
    let mut json = to_json(summary, done);
    (json["dry_run"], json["groups"]) =
        (true.into(), breakdown.groups.iter().map(views::group_to_json).collect());
    let output = Output::new(groups + &describe(summary, &format!("would be {done}")), json)
        .with_accuracy(summary.total());
    with_unread(output.with_notes(left_behind(summary, done)), summary)
}

fn report(summary: &Summary, done: &str) -> Output {
    Output::new(describe(summary, done), to_json(summary, done))
        .with_accuracy(summary.total())
        .with_notes(left_behind(summary, done))
        .exit_if(summary.ended_early, Exit::Incomplete)
}

fn left_behind(Summary { left_behind: count, .. }: &Summary, done: &str) -> Option<String> {
    (*count > 0).then(|| match done {
        "deleted" => format!(
            "skipped {count} dead letters that may belong to another queue (their original queue is unknown); to \
             delete them anyway, select them with `--id`"
        ),
        _ => format!(
            "skipped {count} dead letters that may belong to another queue; to redrive them anyway, pass \
             `--include-unknown-origin` or `--id`, or use `dlq export` and `publish`"
        ),
    })
}

fn to_json(summary: &Summary, done: &str) -> Value {
    let mut json = json!({ "total": summary.total, done: summary.done, "kept": summary.kept, "foreign": summary.foreign });
    if done == "redriven" {
        json["expired"] = summary.expired.into();
    }
    json
}

fn describe(summary: &Summary, done: &str) -> String {
    let mut text = format!("{} {done}", views::share(summary));
    for (count, reason) in [
        (summary.kept, "kept, because they do not match"),
        (
            summary.expired,
            "kept, because they have expired; to redrive them anyway, pass `--include-expired`",
        ),
        (summary.foreign, "kept, because they come from another queue or their origin is unknown"),
    ] {
        if count > 0 {
            text += &format!("\n{count} {reason}");
        }
    }
    match summary.unseen() {
        Count::Unknown => text += "\nthe rest were not processed, because another consumer is holding them",
        unseen if unseen.value() > Some(0) => text += &format!("\n{} not processed", amount(unseen)),
        _ => {}
    }
    text
}

//! The commands `create`, `migrate` and `status`, and the suggestion for a mistyped name.

use serde_json::{Value, json};
use windlass::error::Chain;
use windlass::overview::{Counts, Overview, QueueStatus};
use windlass::{Broker, Error, ErrorKind, Result};

use super::terminal::{Exit, Output, age, printable, table};

pub(crate) async fn create(broker: &Broker, queues: &[String]) -> Result<Output> {
    broker.create_queues(queues).await?;
    let lines: Vec<_> = queues.iter().map(|queue| format!("queue {} exists", printable(queue))).collect();
    Ok(Output::new(lines.join("\n"), Value::from_iter(queues.iter().map(|queue| json!({ "queue": queue })))))
}

pub(crate) async fn migrate(broker: &Broker) -> Result<Output> {
    let versions = broker.migrate().await?.map(|migration| (migration.from, migration.to));
    let text = match versions {
        None => "this broker has no schema to migrate".to_owned(),
        Some((0, to)) => format!("created the schema, at version {to}"),
        Some((from, to)) if from == to => format!("the schema is up to date, at version {to}"),
        Some((from, to)) => format!("migrated the schema from version {from} to {to}"),
    };
    let (from, to) = versions.unzip();
    Ok(Output::new(text, json!({ "from": from, "to": to })))
}

/// With names, or if no queue can be counted, the first error ends the command.
pub(crate) async fn status(overview: &Overview, has_names: bool) -> Result<Output> {
    let statuses = overview.read().await.map_err(explain_listing)?;
    let errors: Vec<_> = statuses.iter().filter_map(|status| status.counts.as_ref().err()).collect();
    if let Some(first) = errors.first().filter(|_| has_names || errors.len() == statuses.len()) {
        return Err((*first).clone());
    }
    let header = ["queue", "ready", "delayed", "in flight", "dead letters", "oldest"];
    let text = if statuses.is_empty() { "no queues".into() } else { table(header, statuses.iter().map(row)) };
    let output = Output::new(text, Value::from_iter(statuses.iter().map(to_json)));
    Ok(output
        .exit_if(!errors.is_empty(), Exit::Failed)
        .with_notes(errors.into_iter().map(|error| Chain(error).to_string())))
}

/// Names the options of this program, in place of the calls of the library.
pub(crate) fn explain_listing(error: Error) -> Error {
    if (error.kind(), error.operation()) != (ErrorKind::Unsupported, "list queues") {
        return error;
    }
    Error::new(ErrorKind::Invalid, "list queues").with_message(
        "RabbitMQ lists queues only over its management API; name the queues, or pass `--admin-url http://HOST:15672` \
         and set WINDLASS_ADMIN_USER and WINDLASS_ADMIN_PASSWORD",
    )
}

fn row(QueueStatus { queue, group, counts, .. }: &QueueStatus) -> [String; 6] {
    let name = group.as_ref().map_or(queue.clone(), |group| format!("{queue} (group {group})"));
    let cell = |read: fn(&Counts) -> Option<String>| match counts {
        Ok(counts) => read(counts).unwrap_or("-".into()),
        Err(_) => "?".into(),
    };
    [
        name,
        cell(|counts| Some(counts.ready.to_string())),
        cell(|counts| Some(counts.delayed?.to_string())),
        cell(|counts| Some(counts.in_flight?.to_string())),
        cell(|counts| Some(counts.dead_letters?.to_string())),
        cell(|counts| counts.oldest.map(age)),
    ]
}

fn to_json(QueueStatus { queue, group, counts, .. }: &QueueStatus) -> Value {
    let known = counts.as_ref().ok();
    let mut value = json!({
        "queue": queue,
        "ready": known.map(|counts| counts.ready),
        "delayed": known.and_then(|counts| counts.delayed),
        "in_flight": known.and_then(|counts| counts.in_flight),
        "dead_letters": known.and_then(|counts| counts.dead_letters),
        "oldest_seconds": known.and_then(|counts| counts.oldest).map(|age| age.as_secs()),
    });
    if let Some(group) = group {
        value["group"] = json!(group);
    }
    if let Err(error) = counts {
        value["error"] = json!(Chain(error).to_string());
    }
    value
}

/// Adds a similar name to the error for a missing queue, if the broker lists one.
pub(crate) async fn suggest(broker: &Broker, names: &[String], error: Error) -> Error {
    if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Unroutable) {
        return error;
    }
    // Without the list, the error is still right.
    let queues = broker.list_queues().await.unwrap_or_default();
    let origin = |name: &'_ str| name.strip_suffix(".dlq").unwrap_or(name).to_owned();
    let is_known = |name: &&String| queues.iter().any(|queue| queue.name == origin(name));
    let Some(name) = names.iter().find(|name| !is_known(name)) else { return error };
    let distance = |other: &str| strsim::osa_distance(&origin(name).to_lowercase(), &other.to_lowercase());
    let nearest = queues.iter().map(|queue| (distance(&queue.name), &queue.name)).min();
    let Some((_, nearest)) =
        nearest.filter(|(distance, _)| *distance <= origin(name).chars().count().div_ceil(3))
    else {
        return error;
    };
    let suffix = &name[origin(name).len()..];
    Error::new(error.kind(), error.operation())
        .with_message(format!("queue \"{name}\" does not exist; did you mean \"{nearest}{suffix}\"?"))
}

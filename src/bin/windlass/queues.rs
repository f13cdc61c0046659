//! The commands `create`, `convert` and `migrate`, and the suggestion for a mistyped name.

use std::time::Duration;

use serde_json::{Value, json};
use windlass::broker::Migration;
use windlass::{Broker, Connector, Error, ErrorKind, Result};

use super::args::{Convert, Create};
use super::terminal::{Exit, Output, printable, stop_signal};
use super::topology;

pub(crate) async fn create(
    broker: &Broker,
    Create { queues, max_per_key, topology, .. }: &Create,
) -> Result<Output> {
    if let Some(file) = topology {
        return topology::declare(broker, file).await;
    }
    match *max_per_key {
        Some(limit) => {
            for queue in queues {
                broker.create_keyed_queue(queue, limit).await?;
            }
        }
        None => broker.create_queues(queues).await?,
    }
    let lines: Vec<_> = queues.iter().map(|queue| format!("queue {} is ready", printable(queue))).collect();
    Ok(Output::new(lines.join("\n"), Value::from_iter(queues.iter().map(|queue| json!({ "queue": queue })))))
}

pub(crate) async fn convert(broker: &Broker, Convert { queue, max_per_key, .. }: &Convert) -> Result<Output> {
    let conversion = broker.convert_queue(queue, *max_per_key);
    if stop_signal().run_until_cancelled(conversion).await.transpose()?.is_none() {
        return Ok(interrupted(
            "the conversion was interrupted; no message is lost, but consumers may receive nothing until you run \
             this command again",
        ));
    }
    let name = printable(queue);
    let text = match max_per_key {
        Some(limit) => format!("queue {name} is keyed, with at most {limit} in flight per key"),
        None => format!("queue {name} is plain"),
    };
    Ok(Output::new(text, json!({ "queue": queue, "max_per_key": max_per_key })))
}

pub(crate) async fn migrate(connector: Connector, lock_wait: Duration) -> Result<Output> {
    let migrating = connector.migrate(lock_wait);
    let Some(migration) = stop_signal().run_until_cancelled(migrating).await.transpose()? else {
        return Ok(interrupted("the migration was interrupted; run this command again to complete it"));
    };
    let Some(Migration { from, to, has_changed, remaining_steps, .. }) = migration else {
        return Ok(Output::new("this broker has no schema to migrate", json!({ "from": null, "to": null })));
    };
    let text = match from {
        0 => format!("created the schema, at version {to}"),
        _ if from != to => format!("migrated the schema from version {from} to {to}"),
        _ if has_changed => format!("added the missing parts of the schema, which remains at version {to}"),
        _ => format!("the schema is up to date, at version {to}"),
    };
    Ok(Output::new(text, json!({ "from": from, "to": to })).with_notes(remaining_steps))
}

fn interrupted(text: &str) -> Output {
    Output { exit: Exit::Incomplete, ..Output::default() }.with_notes([text.to_owned()])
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
    // A name counts as similar if at most a third of its characters differ.
    let Some((_, nearest)) =
        nearest.filter(|(distance, _)| *distance <= origin(name).chars().count().div_ceil(3))
    else {
        return error;
    };
    let suffix = &name[origin(name).len()..];
    Error::new(error.kind(), error.operation())
        .with_message(format!("queue \"{name}\" does not exist; did you mean \"{nearest}{suffix}\"?"))
}

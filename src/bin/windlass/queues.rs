//! The commands `create` and `migrate`, and the suggestion for a mistyped name.

use serde_json::{Value, json};
use windlass::{Broker, Error, ErrorKind, Result};

use super::terminal::{Output, printable};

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

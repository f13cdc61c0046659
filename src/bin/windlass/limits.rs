//! The command `limit`, which shows and ends the pause of a shared rate limit.

use std::time::Duration;

use serde_json::json;
use windlass::engine::Pause;
use windlass::text::age;
use windlass::{Broker, Result};

use super::args::limits::Limit;
use super::terminal::{Output, printable};

/// A store does not keep the names of idle limits, so a typing error looks like a limit without a pause.
const NOT_PAUSED: &str = "a name that no service uses has no pause, either; if you expected one, check the \
                          name, and that the URL is that of the limit's store";

const STILL_DELAYED: &str =
    "messages that a handler has postponed keep their delays; `windlass messages run-now` ends those";

pub(crate) async fn run(broker: &Broker, command: &Limit) -> Result<Output> {
    let (Limit::Status { name } | Limit::Resume { name }) = command;
    let left = broker.change_pause(name, Pause::Read).await?;
    let seconds = left.as_secs_f64().ceil() as u64;
    let (limit, time) = (format!("limit {}", printable(name)), age(Duration::from_secs(seconds)));
    let output = match command {
        Limit::Status { .. } if left.is_zero() => Output::new(
            format!("{limit} is not paused"),
            json!({ "limit": name, "paused_for_seconds": null }),
        ),
        Limit::Status { .. } => Output::new(
            format!("{limit} is paused for another {time}"),
            json!({ "limit": name, "paused_for_seconds": seconds }),
        ),
        Limit::Resume { .. } if left.is_zero() => {
            Output::new(format!("{limit} was not paused"), json!({ "limit": name, "resumed": false }))
        }
        Limit::Resume { .. } => {
            broker.change_pause(name, Pause::End).await?;
            Output::new(
                format!("{limit} is resumed, {time} early; calls start again within 10s"),
                json!({ "limit": name, "resumed": true }),
            )
        }
    };
    let note = match command {
        _ if left.is_zero() => Some(NOT_PAUSED),
        Limit::Resume { .. } => Some(STILL_DELAYED),
        Limit::Status { .. } => None,
    };
    Ok(output.with_notes(note.map(Into::into)))
}

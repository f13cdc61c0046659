//! Remembers the first start of each schedule, as a message in a stream that all schedules share.
//!
//! The stream of a queue cannot hold it, because its consumers and its counts would see it.

use std::time::Duration;

use serde_json::json;

use super::api::Api;
use super::connection::REPLY_TIMEOUT;
use super::{LOG, names, replicas};
use crate::broker::backend::{RegisterSchedule, Registration};
use crate::clock::{SystemClock, within};
use crate::drivers::shared::publishing::schedules::{expiry, registration};
use crate::error::{Chain, ErrorKind, Escaped, Result};

/// No queue has this stream, because their names escape `=`.
const STREAM: &str = "windlass=schedules";
const SUBJECT: &str = "windlass-schedule";

/// Has room for thousands of schedules. Some accounts require a limit.
const MAX_BYTES: u32 = 1 << 20;

/// Returns the first start of a schedule, and stores it if it is new. If the server refuses that, the schedule starts
/// now.
pub(super) async fn register(api: Api<'_>, request: RegisterSchedule<'_>) -> Result<Registration> {
    let name = names::stream(request.queue);
    let stream = api.stream(&name).await?.filter(|stream| stream.has_main_subject());
    let stream = stream.ok_or_else(|| api.error(ErrorKind::Unroutable, "the queue has no stream"))?;
    let since = match first_start(api, format!("{SUBJECT}.{name}.{}", request.key), expiry(request)).await {
        Err(error) if !matches!(error.kind(), ErrorKind::Disconnected | ErrorKind::Timeout) => {
            tracing::warn!(
                target: LOG, queue = request.queue, stream = STREAM, error = %Escaped(Chain(&error)),
                "failed to store the first start of a schedule, so a tick that all replicas have missed will not \
                 run; see the permissions in `docs/reference/nats.md`"
            );
            request.now
        }
        stored => registration(Some(stored?))?.since,
    };
    Ok(Registration { since, fixed_window: Some(Duration::from_nanos(stream.duplicate_window)) })
}

/// Returns the number stored on `subject`, or stores `new`. `shared::publishing::schedules` describes these numbers.
///
/// Their last three digits are a checksum of the schedule's times, so a changed schedule replaces its number. Processes
/// that start together may each store theirs, and any of them will do.
async fn first_start(api: Api<'_>, subject: String, new: i64) -> Result<i64> {
    if api.stream(STREAM).await?.is_none() {
        let subjects = [format!("{SUBJECT}.>")];
        let config = json!({ "name": STREAM, "subjects": subjects, "max_msgs_per_subject": 1, "max_bytes": MAX_BYTES });
        replicas::create_stream(api, STREAM, config, None).await?;
    }
    let stored = api.message(STREAM, 1, &subject).await?;
    let stored = stored.and_then(|stored| serde_json::from_slice::<i64>(&stored.data).ok());
    if let Some(stored) = stored.filter(|stored| stored % 1_000 == new % 1_000) {
        return Ok(stored);
    }
    let body = new.to_string();
    let store = api.retry_during_election(|| api.store(subject.clone().into(), b"", body.clone().into()));
    let confirmed = within(&SystemClock, REPLY_TIMEOUT, store).await;
    confirmed
        .ok_or_else(|| api.error(ErrorKind::Timeout, format!("stream \"{STREAM}\" did not reply")))??;
    Ok(new)
}

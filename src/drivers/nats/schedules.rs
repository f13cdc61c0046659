//! Remembers the first start of each schedule, as a message in a stream that all schedules share.
//!
//! The stream of a queue cannot hold it, because its consumers and its counts would see it.

use std::time::{Duration, SystemTime};

use serde_json::json;

use super::api::Api;
use super::connection::LIMIT;
use super::{LOG, names, replicas};
use crate::broker::{RegisterSchedule, Registration};
use crate::clock::{SystemClock, within};
use crate::error::{Chain, ErrorKind, Escaped, Result};

/// No queue has this stream, because their names escape `=`.
const STREAM: &str = "windlass=schedules";
const SUBJECT: &str = "windlass-schedule";

/// Has room for thousands of schedules. Some accounts require a limit.
const MAX_BYTES: u32 = 1 << 20;

pub(super) async fn register(api: Api<'_>, request: RegisterSchedule<'_>) -> Result<Registration> {
    let name = names::stream(request.queue);
    let stream = api.stream(&name).await?.filter(|stream| stream.has_main_subject());
    let stream = stream.ok_or_else(|| api.error(ErrorKind::Unroutable, "the queue has no stream"))?;
    let since = match first_start(api, format!("{SUBJECT}.{name}.{}", request.key), request.now).await {
        Err(error) if !matches!(error.kind(), ErrorKind::Disconnected | ErrorKind::Timeout) => {
            tracing::warn!(
                target: LOG, queue = request.queue, stream = STREAM, error = %Escaped(Chain(&error)),
                "failed to store the first start of a schedule, so a tick that all replicas have missed will not \
                 run; see the permissions in `docs/brokers/nats.md`"
            );
            request.now
        }
        since => since?,
    };
    Ok(Registration { since, fixed_window: Some(Duration::from_nanos(stream.duplicate_window)) })
}

/// Replicas that start together may each add a message. Any of their times will do.
async fn first_start(api: Api<'_>, subject: String, now: SystemTime) -> Result<SystemTime> {
    if api.stream(STREAM).await?.is_none() {
        let config = json!({ "name": STREAM, "subjects": [format!("{SUBJECT}.>")], "max_bytes": MAX_BYTES });
        replicas::create_stream(api, STREAM, config, None).await?;
    }
    if let Some(stored) = api.message(STREAM, 1, &subject).await? {
        return humantime::parse_rfc3339(&String::from_utf8_lossy(&stored.data))
            .map_err(|error| api.error(ErrorKind::Invalid, "the stored time is invalid").with_source(error));
    }
    let time = humantime::format_rfc3339_millis(now).to_string();
    let store = api.through_election(|| api.store(subject.clone().into(), b"", time.as_bytes()));
    let stored = within(&SystemClock, LIMIT, store).await;
    stored.ok_or_else(|| api.error(ErrorKind::Timeout, format!("stream \"{STREAM}\" did not reply")))??;
    Ok(now)
}

//! Chooses the number of servers that keep a new stream.
//!
//! No request reveals how many replicas a cluster and an account allow, so the only way to find out is to try.

use std::time::Duration;

use serde_json::Value;

use super::LOG;
use super::api::{Api, Stream};
use super::errors::{Refusal, lacks_running_server};
use crate::clock::{Clock, SystemClock, after};
use crate::error::{Chain, Escaped, Result};

/// The fewest replicas with which a stream keeps working without one of its servers.
const QUORUM_REPLICAS: u8 = 3;

/// The time for which a stream waits for a server that is starting, and the pause between two tries in that time.
const JOIN_TIMEOUT: Duration = Duration::from_secs(3);
const JOIN_PAUSE: Duration = Duration::from_millis(250);

/// Creates a stream, unless it exists. One for the copies of `origin` gets no fewer replicas than that has.
///
/// It has fewer only if the URL says so, or if the server refuses.
pub(super) async fn create_stream(
    api: Api<'_>,
    name: &str,
    config: Value,
    origin: Option<&Stream>,
) -> Result<()> {
    let create = |replicas: u8| {
        let mut config = config.clone();
        config["num_replicas"] = replicas.into();
        api.create_stream(name, config)
    };
    if let Some(chosen) = api.session.options.replicas {
        return create(chosen.get()).await;
    }
    let mut replicas = origin.map_or(QUORUM_REPLICAS, |origin| origin.num_replicas.max(QUORUM_REPLICAS));
    let end = after(SystemClock.now(), JOIN_TIMEOUT);
    loop {
        match create(replicas).await {
            Err(error) if lacks_running_server(&error) && SystemClock.now() < end => {
                SystemClock.sleep(JOIN_PAUSE).await;
            }
            Err(error) if replicas > 1 && Refusal::is(&error, &[Refusal::NOT_CLUSTERED]) => replicas = 1,
            Err(error) if replicas > 1 && Refusal::is(&error, &Refusal::NO_CAPACITY) => {
                tracing::info!(
                    target: LOG, stream = name, replicas, error = %Escaped(Chain(&error)),
                    "the server has no room for this number of replicas; trying with fewer"
                );
                replicas -= 1;
            }
            created => return created,
        }
    }
}

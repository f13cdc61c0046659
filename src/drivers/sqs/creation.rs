//! Creates a queue.

use std::time::{Duration, Instant};

use aws_sdk_sqs::error::ProvideErrorMetadata;
use aws_sdk_sqs::types::QueueAttributeName;

use super::connection::{Connection, Effect};
use super::errors::{is_denial, is_out_of_reach};
use super::names::Name;
use crate::clock::{Clock, SystemClock};
use crate::error::{Error, ErrorKind, Result};

pub(super) const CREATE: &str = "create queue";

/// The time for which SQS keeps a message, in seconds: 14 days, the longest.
const RETENTION: &str = "1209600";

/// SQS refuses the name of a deleted queue for 60 s. These are the time limit and the pause for that wait.
const NAME_LIMIT: Duration = Duration::from_secs(75);
const NAME_PAUSE: Duration = Duration::from_secs(3);

/// Creates a queue, or accepts the one that exists.
pub(super) async fn create(connection: &Connection, queue: &str) -> Result<()> {
    create_by(connection, queue, SystemClock.now() + NAME_LIMIT).await
}

/// Like [`create`], but returns `Refused` instead of waiting for the name of a deleted queue.
pub(super) async fn create_now(connection: &Connection, queue: &str) -> Result<()> {
    create_by(connection, queue, SystemClock.now()).await
}

async fn create_by(connection: &Connection, queue: &str, end: Instant) -> Result<()> {
    let name = Name::new(queue);
    let refusal = if name.is_plain() {
        match Box::pin(request(connection, queue, end)).await {
            Err(error) if is_denial(&error) => error,
            created => return created,
        }
    } else {
        // `CreateQueue` takes no account, so it could create the queue in the wrong one.
        let text = format!(
            "queue \"{}\" does not exist, and cannot be created from a URL or ARN; create it by name in \
             its own AWS account",
            name.native()
        );
        Error::new(ErrorKind::Invalid, CREATE).with_message(text)
    };
    let found = connection.find_url(CREATE, queue).await;
    found.map(drop).map_err(|error| if is_out_of_reach(&error) { refusal } else { error })
}

/// Sends `CreateQueue`, and waits until the queue can be used.
async fn request(connection: &Connection, queue: &str, end: Instant) -> Result<()> {
    let name = Name::new(queue);
    let create = || {
        connection.call(CREATE, queue, Effect::Idempotent, |client| {
            let request = client.create_queue().queue_name(name.native());
            let mut request = request.attributes(QueueAttributeName::MessageRetentionPeriod, RETENTION);
            if name.is_fifo() {
                request = request.attributes(QueueAttributeName::FifoQueue, "true");
            }
            async move {
                let Err(error) = request.send().await else { return Ok(true) };
                match error.code().unwrap_or_default() {
                    // The queue has other settings. Consumers can work with all of them.
                    code if code.ends_with("Exists") => Ok(true),
                    code if code.ends_with("DeletedRecently") && SystemClock.now() < end => Ok(false),
                    _ => Err(error),
                }
            }
        })
    };
    let mut is_created = create().await?;
    if !is_created {
        tracing::warn!(
            target: "windlass::sqs", queue,
            "a queue with this name was deleted recently; waiting up to a minute until SQS allows it to \
             be created again"
        );
    }
    while !is_created {
        SystemClock.sleep(NAME_PAUSE).await;
        is_created = create().await?;
    }
    connection.note_creation(queue, true);
    // Other processes do not know that the queue is new.
    match connection.find_url(CREATE, queue).await {
        Err(error) if !is_out_of_reach(&error) => Err(error),
        _ => Ok(()),
    }
}

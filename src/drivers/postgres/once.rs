//! Publishes a message with its key, in a separate transaction.
//!
//! Publishers and sources delete expired keys in separate transactions, too.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use tokio_postgres::types::Type;

use super::connection::{Connection, LIMIT};
use super::errors::{LOCKED_KEY, classify};
use super::publisher::{NewRow, Publisher, confirm};
use super::queues::is_missing;
use super::server::Server;
use super::session::{Profile, Session};
use crate::backoff::Backoff;
use crate::broker::{PublishOnce, Published};
use crate::clock::{Clock, SystemClock, after};
use crate::drivers::publishing::gate::{Gate, OnOutage, Route};
use crate::drivers::publishing::outcome::after_sending;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};

const OPERATION: &str = "publish once";

/// Takes one message. The transactions of two batches could deadlock, because each keeps its keys locked.
const PUBLISH: &str = "SELECT windlass.publish_once($1, $2, $3, $4, $5, $6, $7)";

/// The pauses while another transaction has the key.
const PAUSES: Backoff = Backoff::new(Duration::from_millis(5)).with_max(Duration::from_millis(500));

/// The number of calls after which a publisher deletes the expired keys.
const CALLS_PER_SWEEP: u32 = 256;

/// The time after which a sweep leaves the remaining keys to the next one.
const SWEEP_LIMIT: Duration = Duration::from_secs(1);

pub(super) struct OncePublisher {
    /// Not that of `publisher`, because each message has its own commit.
    pub(super) connection: Connection,
    gate: Gate,
    profile: Profile,
    publisher: Publisher,
    calls: AtomicU32,
}

/// Deletes expired keys. A failure leaves them to the next sweep.
pub(super) async fn remove_expired_keys(connection: &Connection) {
    let end = after(SystemClock.now(), SWEEP_LIMIT);
    while SystemClock.now() < end {
        match connection.query("remove keys", "SELECT WHERE windlass.remove_expired_keys()", &[]).await {
            Ok(rows) if rows.is_empty() => return,
            Ok(_) => {}
            Err(error) if error.is_for_missing_permission() => {
                return tracing::warn!(
                    target: "windlass::postgres",
                    "the user lacks the privilege to delete expired deduplication keys, so they will \
                     accumulate; grant it with `GRANT EXECUTE ON FUNCTION windlass.remove_expired_keys`"
                );
            }
            Err(error) => {
                let error = Chain(&error);
                return tracing::debug!(target: "windlass::postgres", error = %Escaped(&error), "could not delete expired keys");
            }
        }
    }
}

impl OncePublisher {
    pub(super) fn new(server: &Arc<Server>, publisher: Publisher) -> Self {
        Self {
            connection: Connection::new(server, OPERATION, Profile::new(LIMIT)),
            gate: Gate::default(),
            profile: publisher.profile.clone().without_lock_waits(),
            publisher,
            calls: AtomicU32::new(0),
        }
    }

    pub(super) async fn publish(&self, request: PublishOnce<'_>) -> Result<Published> {
        let arrival = self.gate.arrive();
        let end = after(arrival.time, self.profile.limit);
        let route =
            Route { line: "", is_connected: &|| self.connection.is_open(), on_outage: OnOutage::Wait };
        let (_, turn) = self.gate.pass(arrival, end, route, || self.connection.session()).await?;
        let published = turn.send(pin!(self.publish_until(end, request))).await?;
        if self.calls.fetch_add(1, Ordering::Relaxed) % CALLS_PER_SWEEP == CALLS_PER_SWEEP - 1 {
            remove_expired_keys(&self.connection).await;
        }
        Ok(published)
    }

    /// If another transaction has the key, waits for its end without occupying the connection.
    async fn publish_until(&self, end: Instant, request: PublishOnce<'_>) -> Result<Published> {
        let mut tries = 0;
        loop {
            match self.try_publish(PublishOnce { message: request.message.clone(), ..request }).await {
                Err(error) if error.message() == Some(LOCKED_KEY) && SystemClock.now() < end => tries += 1,
                published => return published,
            }
            SystemClock.sleep(PAUSES.delay(tries, 0)).await;
        }
    }

    async fn try_publish(&self, PublishOnce { queue, message, once }: PublishOnce<'_>) -> Result<Published> {
        let (row, profile) = (NewRow::new(queue, message, once.delay())?, &self.profile);
        let (key, window, delay) = (once.key(), once.window().as_secs_f64(), row.delay.as_secs_f64());
        let (body, id) = (&**row.message.body(), row.message.id());
        let values = [
            (&queue as _, Type::TEXT),
            (&key as _, Type::TEXT),
            (&window as _, Type::FLOAT8),
            (&body as _, Type::BYTEA),
            (&id as _, Type::TEXT),
            (&row.properties as _, Type::TEXT),
            (&delay as _, Type::FLOAT8),
        ];
        let publish = async |session: &Session| {
            let rows = session.run_frequent(OPERATION, profile, PUBLISH, &values).await?;
            confirm(OPERATION, session)?;
            let result = rows.first().ok_or_else(|| Error::new(ErrorKind::Other, OPERATION))?;
            result.try_get::<_, bool>(0).map_err(|error| classify(OPERATION, error))
        };
        match self.connection.run(OPERATION, profile, publish).await {
            Ok(true) => {
                if row.delay.is_zero() {
                    self.wake(queue);
                }
                Ok(Published::New)
            }
            Ok(false) => Ok(Published::Duplicate),
            Err(error) if is_missing(&error) => Err(Error::new(ErrorKind::Unroutable, "publish")),
            Err(error) if error.operation() == "connect" => Err(error),
            Err(error) => Err(after_sending(error)),
        }
    }

    /// Wakes the consumers of a queue. If the connection for notifications is closed, those of other brokers must poll.
    fn wake(&self, queue: &str) {
        let Publisher { connection, notifier, waiters, .. } = &self.publisher;
        // A merged notification must follow the commits of that connection, too.
        if let Some(session) = connection.current() {
            notifier.announce(&session, &BTreeSet::from([queue]));
        }
        waiters.wake(queue);
    }
}

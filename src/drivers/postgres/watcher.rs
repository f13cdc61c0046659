//! Watches the queues of all waiting sources, with one statement and with `LISTEN`.

use std::convert::Infallible;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use tokio::sync::Mutex;
use tokio_postgres::types::Type;

use super::connection::{Connection, LIMIT};
use super::pool::Pool;
use super::server::Server;
use super::session::{Profile, Session};
use super::waiters::Waiters;
use crate::clock::{Clock, SystemClock, after};
use crate::error::{Chain, Escaped, Result};

const INTERVAL: Duration = Duration::from_millis(100);

/// Returns the queues that have a message for a consumer, or do not exist.
///
/// The order makes the planner use the index. `greatest` hides the statistics of the leases from it. If they say that
/// all messages are leased, it would read the whole table for each queue.
const POLL: &str = "
SELECT watched FROM unnest($1) AS watched
WHERE (
    SELECT true FROM windlass.messages
    WHERE queue = watched AND due_at <= now() AND greatest(due_at, leased_until) <= now()
    ORDER BY due_at, number LIMIT 1
) OR watched NOT IN (SELECT name FROM windlass.queues WHERE name = ANY($1))";

/// The connections and the polling that several sources share.
pub(super) struct Watcher {
    pub(super) pool: Pool,
    waiters: Arc<Waiters>,
    /// The waiting source that holds this lock watches for all.
    duty: Mutex<Duty>,
}

struct Duty {
    next_poll: Instant,
    polls: usize,
    /// The last session that was asked to listen.
    listener: Weak<Session>,
}

impl Watcher {
    pub(super) fn new(server: &Arc<Server>, connections: usize) -> Arc<Self> {
        let duty = Mutex::new(Duty { next_poll: SystemClock.now(), polls: 0, listener: Weak::new() });
        Arc::new(Self { pool: Pool::new(server, connections), waiters: Arc::clone(&server.waiters), duty })
    }

    /// Watches until the future is dropped. Then the next waiting source takes over.
    pub(super) async fn watch(&self) -> Infallible {
        let mut duty = self.duty.lock().await;
        loop {
            let listening = self.listen(&mut duty).await;
            SystemClock.sleep_until(duty.next_poll).await;
            let (awaited, started) = (self.waiters.awaited(), SystemClock.now());
            let ready = match listening {
                Ok(()) => self.poll(&awaited, duty.polls).await,
                Err(error) => Err(error),
            };
            (duty.next_poll, duty.polls) = (after(started, INTERVAL), duty.polls.wrapping_add(1));
            let ready = ready.unwrap_or_else(|error| {
                // Each source fetches, and reports the error if it lasts.
                tracing::debug!(target: "windlass::postgres", error = %Escaped(Chain(&error)), "could not poll the queues");
                awaited
            });
            ready.iter().for_each(|queue| self.waiters.wake(queue));
        }
    }

    /// Listens on the first connection, if it is new. Returns an error only if it cannot be opened.
    async fn listen(&self, duty: &mut Duty) -> Result<()> {
        let connection = self.pool.first()?;
        let session = connection.session().await?;
        if Weak::as_ptr(&duty.listener) != Arc::as_ptr(&session) {
            match listen(&connection).await {
                Ok(true) => {}
                Ok(false) => {
                    tracing::debug!(target: "windlass::postgres", "a pooler is in use, so sources only poll")
                }
                Err(error) => {
                    let error = Chain(&error);
                    tracing::warn!(target: "windlass::postgres", error = %Escaped(&error), "cannot listen, so sources only poll");
                }
            }
            duty.listener = Arc::downgrade(&session);
        }
        Ok(())
    }

    /// Uses the open connections in turn, so that no firewall drops an idle one.
    async fn poll(&self, queues: &[String], number: usize) -> Result<Vec<String>> {
        let (connection, values) = (self.pool.in_turn(number)?, [(&queues as _, Type::TEXT_ARRAY)]);
        let rows = connection.query_with("receive", &Profile::bare(LIMIT), POLL, &values).await?;
        Ok(rows.iter().filter_map(|row| row.get(0)).collect())
    }
}

/// Returns false behind a pooler, whose other clients would get the notifications.
async fn listen(connection: &Connection) -> Result<bool> {
    let profile = Profile::bare(LIMIT);
    let is_direct = connection.run("listen", &profile, async |session| Ok(session.is_direct().await)).await?;
    if is_direct {
        connection.query_with("listen", &profile, "LISTEN windlass", &[]).await?;
    }
    Ok(is_direct)
}

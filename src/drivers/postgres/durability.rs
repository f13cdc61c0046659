//! Warns once for a whole broker while commits do not wait for the disk. The setting can change while it runs.

use std::mem::replace;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio_postgres::Row;

use super::connection::{Connection, LIMIT};
use super::session::{Profile, Session};
use crate::clock::{Clock, SystemClock, after};
use crate::error::{Chain, Escaped, Result};

/// The time between two checks of a running broker.
const INTERVAL: Duration = Duration::from_secs(60);

const CHECK: &str = "check durability";

const CONFIRMS_EARLY: &str = "SELECT WHERE current_setting('synchronous_commit') = 'off'";

/// A check fails no call.
#[derive(Default)]
pub(super) struct DurabilityCheck(Mutex<State>);

#[derive(Default)]
struct State {
    /// The time of the next turn. `None` before the first one.
    next: Option<Instant>,
    confirms_early: bool,
}

impl DurabilityCheck {
    /// Returns true for one caller in each minute, which must then check.
    pub(super) fn take_turn(&self) -> bool {
        let (now, mut state) = (SystemClock.now(), self.0.lock());
        let is_due = state.next.is_none_or(|next| next <= now);
        if is_due {
            state.next = Some(after(now, INTERVAL));
        }
        is_due
    }

    pub(super) async fn run(&self, connection: &Connection) {
        self.report(connection.query(CHECK, CONFIRMS_EARLY, &[]).await);
    }

    /// Sends its statement when it is first polled. The caller limits the time.
    pub(super) async fn run_in(&self, session: &Session) {
        let query = session.client.query_typed(CONFIRMS_EARLY, &[]);
        self.report(session.transact(CHECK, &Profile::bare(LIMIT), query).await);
    }

    fn report(&self, rows: Result<Vec<Row>>) {
        let rows = match rows {
            Ok(rows) => rows,
            Err(error) => {
                let error = Chain(&error);
                tracing::debug!(target: "windlass::postgres", error = %Escaped(&error), "could not check `synchronous_commit`");
                return;
            }
        };
        let confirms_early = !rows.is_empty();
        if !replace(&mut self.0.lock().confirms_early, confirms_early) && confirms_early {
            tracing::warn!(
                target: "windlass::postgres",
                "`synchronous_commit` is off, so a server crash can lose confirmed messages; turn it on, for \
                 example with `ALTER ROLE` for the user that windlass connects as"
            );
        }
    }
}

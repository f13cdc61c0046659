//! Runs statements within a timeout, and replaces a connection that is lost or does not respond.
//!
//! A [`Connection`] outlives its sockets, each of which is a [`Session`]. Concurrent calls are pipelined on the same
//! one. No statement is repeated here, because after a timeout or a disconnect it may have taken effect.

use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio_postgres::Row;

use super::session::{Profile, Server, Session, TIMEOUT, Values, no_response};
use crate::clock::{SystemClock, within};
use crate::drivers::shared::connecting::reconnect::Reconnecting;
use crate::error::{Error, ErrorKind, Result};

/// The timeout for closing.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection that opens when it is needed, and again after it was lost.
pub(super) struct Connection {
    session: Reconnecting<Session>,
    /// The settings for calls that bring none.
    profile: Profile,
    /// The tasks that cancel the statements of abandoned sessions.
    cancelling: Mutex<JoinSet<Option<()>>>,
}

impl Connection {
    /// Creates a connection. `purpose` is a word for the log.
    pub(super) fn new(server: &Arc<Server>, purpose: &'static str, profile: Profile) -> Self {
        let shared = Arc::clone(server);
        let session = Reconnecting::new(&server.dialer, move || Session::open(Arc::clone(&shared), purpose));
        Self { session, profile, cancelling: Mutex::default() }
    }

    /// Connects, unless the connection is open.
    pub(super) async fn session(&self) -> Result<Arc<Session>> {
        self.session.get().await
    }

    /// Returns the session if the connection is open.
    pub(super) fn current(&self) -> Option<Arc<Session>> {
        self.session.current()
    }

    pub(super) fn is_open(&self) -> bool {
        self.current().is_some()
    }

    /// Runs one statement.
    pub(super) async fn query(
        &self,
        operation: &'static str,
        statement: &str,
        values: &Values<'_>,
    ) -> Result<Vec<Row>> {
        self.query_with(operation, &self.profile, statement, values).await
    }

    /// Runs one statement with other settings than those of this connection.
    pub(super) async fn query_with(
        &self,
        operation: &'static str,
        profile: &Profile,
        statement: &str,
        values: &Values<'_>,
    ) -> Result<Vec<Row>> {
        let query = async |session: &Session| {
            session.transact(operation, profile, session.client.query_typed(statement, values)).await
        };
        self.run(operation, profile, query).await
    }

    /// Runs a statement that is [worth preparing](Session::run_frequent).
    pub(super) async fn query_frequent(
        &self,
        operation: &'static str,
        profile: &Profile,
        statement: &'static str,
        values: &Values<'_>,
    ) -> Result<Vec<Row>> {
        let query =
            async |session: &Session| session.run_frequent(operation, profile, statement, values).await;
        self.run(operation, profile, query).await
    }

    /// Runs several statements in one transaction.
    pub(super) async fn execute(&self, operation: &'static str, script: &str) -> Result<()> {
        let execute = async |session: &Session| {
            session.transact(operation, &self.profile, session.client.batch_execute(script)).await
        };
        self.run(operation, &self.profile, execute).await
    }

    /// Runs `work` on an open session, within the timeout of `profile`.
    pub(super) async fn run<T>(
        &self,
        operation: &'static str,
        profile: &Profile,
        work: impl AsyncFnOnce(&Session) -> Result<T>,
    ) -> Result<T> {
        let (session, _permit) = loop {
            let session = within(&SystemClock, TIMEOUT, self.session()).await.ok_or_else(no_response)??;
            if let Some(permit) = session.permit().await {
                break (session, permit);
            }
        };
        let running = Box::pin(work(&session));
        within(&SystemClock, profile.timeout, running).await.unwrap_or_else(|| {
            self.abandon(operation, Arc::clone(&session));
            Err(Error::new(ErrorKind::Timeout, operation))
        })
    }

    /// Gives up a session that has not responded in time.
    pub(super) fn abandon(&self, operation: &'static str, session: Arc<Session>) {
        session.lose(Error::new(ErrorKind::Timeout, operation));
        let mut tasks = self.cancelling.lock();
        while tasks.try_join_next().is_some() {}
        // Otherwise, the session could wait for a lost standby for ever, and use up a connection.
        tasks.spawn(async move { within(&SystemClock, TIMEOUT, Box::pin(session.cancel())).await });
    }

    pub(super) async fn close(&self) {
        if let Some(session) = self.session.close() {
            within(&SystemClock, CLOSE_TIMEOUT, session.close()).await;
        }
        let mut tasks = take(&mut *self.cancelling.lock());
        within(&SystemClock, CLOSE_TIMEOUT, async { while tasks.join_next().await.is_some() {} }).await;
    }
}

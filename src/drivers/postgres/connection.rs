use std::error::Error as _;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Config, Row};
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_util::task::AbortOnDropHandle;

use crate::clock::{SystemClock, within};
use crate::drivers::common::tls::trust;
use crate::error::{Error, ErrorKind, Result};

/// The time limit for connecting, and for most statements. It is shorter than that of the engine, so that a silent
/// connection is replaced.
const LIMIT: Duration = Duration::from_secs(8);

/// The number of statements that run at once. The others wait without a time limit, so that a burst does not exceed it.
const MAX_STATEMENTS: usize = 32;

/// The time limit for closing.
const CLOSE_LIMIT: Duration = Duration::from_secs(1);

/// The server must end a slow statement this long before the client gives up. Otherwise it could lease messages to a
/// client that no longer waits for them.
const MARGIN: Duration = Duration::from_secs(3);

/// Makes the planner use the indexes. Without statistics, it would sort the whole queue instead. With a higher isolation
/// level, consumers would fail because of each other.
const SESSION: &str = "SET enable_seqscan = off; SET enable_bitmapscan = off;
    SET default_transaction_isolation = 'read committed'";

/// Stops a source from waiting for standbys. Otherwise, while a standby is lost, each fetch would lease messages and
/// then time out, until they have too many deliveries. The price: a failover can deliver the latest messages again.
const LOCAL: &str = "SELECT set_config('synchronous_commit', 'local', false)
    WHERE current_setting('synchronous_commit') <> 'off'";

/// The values of a statement, with their types.
pub(super) type Parameters<'a> = [(&'a (dyn ToSql + Sync), Type)];

/// A connection that opens when it is needed, and again after it was lost.
pub(super) struct Connection {
    config: Config,
    tls: MakeRustlsConnect,
    /// The time limit for one statement.
    limit: Duration,
    /// The settings of each session.
    session: String,
    current: Mutex<Option<Arc<Open>>>,
}

struct Open {
    client: Client,
    task: AbortOnDropHandle<()>,
    /// Has a permit for each statement that may run now. Closed when the connection is lost.
    permits: Arc<Semaphore>,
}

impl Connection {
    pub(super) fn new(config: Config, ca_file: Option<&Path>) -> Result<Self> {
        let tls = MakeRustlsConnect::new(trust(ca_file)?);
        Ok(Self { config, tls, limit: LIMIT, session: SESSION.to_owned(), current: Mutex::default() })
    }

    /// Returns another connection with the same settings, which does not wait for standbys.
    pub(super) fn another(&self) -> Self {
        let (config, tls) = (self.config.clone(), self.tls.clone());
        let session = format!("{SESSION}; {LOCAL}");
        Self { config, tls, limit: self.limit, session, current: Mutex::default() }
    }

    /// Sets the time limit for one statement.
    pub(super) fn with_limit(self, limit: Duration) -> Self {
        Self { limit, ..self }
    }

    /// Connects, unless the connection is open.
    pub(super) async fn open(&self) -> Result<()> {
        self.client().await.map(drop)
    }

    /// Runs one statement. It is not prepared, so that its plan suits the current size of the queue.
    pub(super) async fn query(
        &self,
        operation: &'static str,
        statement: &str,
        parameters: &Parameters<'_>,
    ) -> Result<Vec<Row>> {
        self.run(operation, async |client| client.query_typed(statement, parameters).await).await
    }

    /// Runs several statements in one transaction.
    pub(super) async fn execute(&self, operation: &'static str, script: &str) -> Result<()> {
        self.run(operation, async |client| client.batch_execute(script).await).await
    }

    async fn run<T>(
        &self,
        operation: &'static str,
        work: impl AsyncFnOnce(&Client) -> Result<T, tokio_postgres::Error>,
    ) -> Result<T> {
        let (open, _permit) = self.permit().await?;
        let done = within(&SystemClock, self.limit, work(&open.client)).await;
        let result = match done {
            Some(result) => result.map_err(|error| classify(operation, error)),
            None => {
                // Otherwise, the session could wait for a lost standby for ever, and use up a connection.
                let token = open.client.cancel_token();
                let _ = within(&SystemClock, CLOSE_LIMIT, token.cancel_query(self.tls.clone())).await;
                Err(Error::new(ErrorKind::Timeout, operation))
            }
        };
        let lost = |error: &Error| matches!(error.kind(), ErrorKind::Disconnected | ErrorKind::Timeout);
        if result.as_ref().is_err_and(lost) {
            // The client may not have noticed yet that the connection is lost.
            open.permits.close();
        }
        result
    }

    /// Waits until another statement may run. If the connection is lost meanwhile, opens it again.
    async fn permit(&self) -> Result<(Arc<Open>, OwnedSemaphorePermit)> {
        loop {
            let open = self.client().await?;
            if let Ok(permit) = Arc::clone(&open.permits).acquire_owned().await {
                return Ok((open, permit));
            }
        }
    }

    async fn client(&self) -> Result<Arc<Open>> {
        let client = within(&SystemClock, LIMIT, Box::pin(self.open_client())).await;
        client.unwrap_or_else(|| {
            Err(Error::new(ErrorKind::Disconnected, "connect").with_message("the server does not answer"))
        })
    }

    async fn open_client(&self) -> Result<Arc<Open>> {
        let mut current = self.current.lock().await;
        let is_usable = |open: &&Arc<Open>| !open.client.is_closed() && !open.permits.is_closed();
        if let Some(open) = current.as_ref().filter(is_usable) {
            return Ok(Arc::clone(open));
        }
        *current = None;
        let connected = self.config.connect(self.tls.clone()).await;
        let (client, connection) = connected.map_err(|error| classify("connect", error))?;
        // Each statement that fails reports the error of the connection, too.
        let task = AbortOnDropHandle::new(tokio::spawn(async { drop(connection.await) }));
        let timeout = self.limit.saturating_sub(MARGIN).as_millis();
        let session = format!("SET statement_timeout = {timeout}; {}", self.session);
        client.batch_execute(&session).await.map_err(|error| classify("connect", error))?;
        let permits = Arc::new(Semaphore::new(MAX_STATEMENTS));
        Ok(Arc::clone(current.insert(Arc::new(Open { client, task, permits }))))
    }

    pub(super) async fn close(&self) {
        let close = async {
            let open = self.current.lock().await.take();
            if let Some(Open { client, task, .. }) = open.and_then(Arc::into_inner) {
                drop(client); // ends the session, and with it the task
                let _ = task.await;
            }
        };
        within(&SystemClock, CLOSE_LIMIT, close).await;
    }
}

/// Maps an error of the client to its kind. Texts that may name the user are replaced.
pub(super) fn classify(operation: &'static str, error: tokio_postgres::Error) -> Error {
    let Some(refusal) = error.as_db_error() else {
        let io = error.source().and_then(|source| source.downcast_ref::<io::Error>());
        let kind = if error.is_closed() || io.is_some() { ErrorKind::Disconnected } else { ErrorKind::Other };
        // Waiting does not help against other errors, such as a missing password.
        let mut classified = Error::new(kind, operation).with_transient(kind == ErrorKind::Disconnected);
        if io.and_then(io::Error::get_ref).is_some_and(|error| error.is::<rustls::Error>()) {
            classified = classified.with_message(
                "cannot encrypt the connection; set `sslrootcert` to the certificate authority of the server, or set \
                 `sslmode=disable`",
            );
            classified = classified.with_transient(false);
        }
        return classified.with_source(error);
    };
    let code = refusal.code().code();
    let kind = match (code, &code[..2]) {
        // Missing: the database, the schema, a table, a function, and the queue of a message.
        ("3D000" | "3F000" | "42P01" | "42883" | "23503", _) => ErrorKind::NotFound,
        // The server ends or starts, has become a replica, or has too many connections.
        ("57P01" | "57P02" | "57P03" | "25006" | "53300", _) | (_, "08") => ErrorKind::Disconnected,
        ("57014", _) => ErrorKind::Timeout,
        ("42501", _) | (_, "53") => ErrorKind::Refused,
        (_, "28") => ErrorKind::Unauthorized,
        (_, "22") => ErrorKind::Invalid,
        _ => ErrorKind::Other,
    };
    let error = Error::new(kind, operation).with_message(match code {
        "28P01" => "the server refused the password",
        "28000" => "the server refuses this user from this host; see `pg_hba.conf`",
        "53300" => "the server has too many connections; raise `max_connections`",
        _ => refusal.message(),
    });
    // A missing permission does not appear by itself.
    let transient = error.is_transient() && code != "42501";
    error.with_transient(transient)
}

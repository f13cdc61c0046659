//! Publishes a message with its key, in a separate transaction.
//!
//! Each key of `publish_once` is a row of `windlass.keys`, with the end of its window. Publishers delete expired rows as they
//! add new ones, so the table needs no separate cleanup.

use std::collections::BTreeSet;

use tokio_postgres::types::Type;

use super::connection::Connection;
use super::errors::classify;
use super::publisher::{NewRow, Publisher, confirm};
use super::queues::is_missing;
use super::schema;
use super::session::Session;
use crate::broker::Published;
use crate::drivers::contract::backend::PublishOnce;
use crate::drivers::publishing::outcome::after_sending;
use crate::error::{Error, ErrorKind, Result};

const OPERATION: &str = "publish once";

/// Takes one message. The transactions of two batches could deadlock, because each keeps its keys locked.
const PUBLISH: &str = "SELECT windlass.publish_once($1, $2, $3, $4, $5, $6, $7)";

pub(super) struct OncePublisher {
    /// Not that of `publisher`, because a call waits if an open transaction of the application has its key.
    pub(super) connection: Connection,
    pub(super) publisher: Publisher,
}

impl OncePublisher {
    pub(super) async fn publish(
        &self,
        PublishOnce { queue, message, once }: PublishOnce<'_>,
    ) -> Result<Published> {
        let (row, profile) = (NewRow::new(queue, message, once.delay())?, &self.publisher.profile);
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
            Err(error) if is_missing(&error) => {
                schema::check_keys(&self.connection, OPERATION).await?;
                Err(Error::new(ErrorKind::Unroutable, "publish"))
            }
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

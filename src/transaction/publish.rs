//! The trait that publishes a row in a transaction, and the statements that its implementations share.

use std::time::Duration;

use super::row::Row;

#[cfg(any(feature = "postgres", feature = "sqlx"))]
pub(super) const POSTGRES: &str = "SELECT windlass.publish($1, $2, $3, $4, $5)";

#[cfg(any(feature = "sqlite", feature = "sqlx"))]
pub(super) const SQLITE: &str =
    "INSERT INTO windlass_publish (queue, body, id, properties, delay_seconds) VALUES (?1, ?2, ?3, ?4, ?5)";

/// Adds `publish` to the transactions of database clients. The [module](crate::transaction) has an example.
pub trait PublishExt: Sized {
    /// The result with the client's own error, or a future of it. It is an error if the queue does not exist.
    type Output;

    /// Stores a message, which consumers see once the transaction commits.
    fn publish(self, row: Row) -> Self::Output {
        self.publish_after(row, Duration::ZERO)
    }

    /// Stores a message that is delivered after a delay, at most 30 years. The delay counts from this call.
    fn publish_after(self, row: Row, delay: Duration) -> Self::Output;
}

#[cfg(any(feature = "postgres", feature = "sqlite", feature = "sqlx"))]
pub(super) fn seconds(delay: Duration) -> f64 {
    delay.min(crate::clock::LONGEST_WAIT).as_secs_f64()
}

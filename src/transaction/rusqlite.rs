//! Publishes with rusqlite.

use std::time::Duration;

use super::publish::{PublishExt, SQLITE, seconds};
use super::row::Row;

impl PublishExt for &rusqlite::Connection {
    type Output = rusqlite::Result<()>;

    fn publish_after(self, row: Row, delay: Duration) -> Self::Output {
        let values = (row.queue(), row.body(), row.id(), row.properties(), seconds(delay));
        self.prepare_cached(SQLITE)?.execute(values).map(drop)
    }
}

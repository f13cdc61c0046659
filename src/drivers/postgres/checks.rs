//! Checks that a source can work.

use tokio_postgres::types::Type;

use super::connection::Connection;
use super::queues::name_missing;
use crate::error::{Error, ErrorKind, Escaped, Result};
use crate::queue::missing;
use crate::source::SourceOptions;

/// Describes what a source of the queue `$1` with the dead-letter queue `$2` would find.
const INSPECT: &str = "
SELECT
    concat_ws(', ',
        CASE WHEN NOT has_any_column_privilege('windlass.messages', 'SELECT') THEN 'SELECT' END,
        CASE WHEN NOT has_any_column_privilege('windlass.messages', 'UPDATE') THEN 'UPDATE' END,
        CASE WHEN NOT has_table_privilege('windlass.messages', 'DELETE') THEN 'DELETE' END
    ) AS missing_grants,
    current_setting('transaction_read_only')::bool AS is_read_only,
    EXISTS (SELECT FROM windlass.queues WHERE name = $2) AS has_dead_letters,
    has_any_column_privilege('windlass.queues', 'INSERT') AS may_create
FROM windlass.queues WHERE name = $1";

/// Returns an error if a source could not receive or settle messages.
pub(super) async fn check_source(
    connection: &Connection,
    queue: &str,
    options: &SourceOptions,
) -> Result<()> {
    let dead_letters = options.dead_letters_of(queue);
    let values = [(&queue as _, Type::TEXT), (&dead_letters as _, Type::TEXT)];
    let rows = connection.query("open", INSPECT, &values).await.map_err(name_missing(queue))?;
    let found = rows.first().ok_or_else(|| missing("open", queue))?;
    let is = |column| found.get::<_, bool>(column);
    let text = match found.get::<_, &str>("missing_grants") {
        "" if is("is_read_only") => {
            "the server allows no writes; connect to the primary, without `target_session_attrs`".to_owned()
        }
        "" if is("has_dead_letters") || is("may_create") && options.dead_letter_queue.is_none() => {
            return Ok(());
        }
        "" if options.dead_letter_queue.is_none() => {
            tracing::warn!(
                target: "windlass::postgres",
                queue,
                "dead letters stay in this queue until queue \"{dead_letters}\" exists; add it to `windlass.queues`", dead_letters = Escaped(&dead_letters)
            );
            return Ok(());
        }
        "" => return Err(missing("open", &dead_letters)),
        grants => format!("this user may not consume; this needs `GRANT {grants} ON windlass.messages`"),
    };
    let error = Error::new(ErrorKind::Refused, "open").with_transient(is("is_read_only"));
    Err(error.with_message(text).with_context("queue", queue))
}

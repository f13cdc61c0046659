//! Keeps a head for each priority, because the dead rows of each one have their own place in `messages_priority`.
//!
//! A priority whose rows are all dead cannot be found without reading them. So there are heads for all 255, or for none.

use tokio_postgres::types::Type;

use super::{Head, MANY, Pace, entries_read, survey};
use crate::drivers::postgres::connection::Connection;
use crate::drivers::postgres::errors::classify;
use crate::drivers::postgres::priorities::{levels, with_priority};
use crate::error::Result;

const OPERATION: &str = "receive";

/// Counts the entries that a fetch without these heads reads to find the priorities of the queue `$1`.
const COUNT_LEVEL_ENTRIES: &str = concat!(
    "WITH ",
    levels!(),
    "
SELECT
    pg_stat_get_xact_tuples_returned(to_regclass('windlass.messages_priority')) AS read_before,
    (SELECT count(*) FROM levels),
    pg_stat_get_xact_tuples_returned(to_regclass('windlass.messages_priority')) AS read_after"
);

/// Surveys each priority from its position in `$2` and `$3`, or from its start if those are empty.
const PROBE_LEVELS: &str = concat!(
    "
SELECT surveyed.*, ARRAY(
    SELECT number FROM windlass.messages WHERE level = 255 AND number = ANY($4) ORDER BY number
) AS remaining
FROM ROWS FROM (generate_series(255, 1, -1), unnest($2), unnest($3)) AS earlier (level, head_due_at, head_number), LATERAL (",
    survey!(
        "messages_priority",
        concat!(
            with_priority!("= level"),
            " AND (due_at, number) > (coalesce(head_due_at::timestamptz, '-infinity'), coalesce(head_number, 0))"
        )
    ),
    "
) AS surveyed"
);

/// The positions of the priorities from 255 down to 1.
#[derive(Default)]
pub(in crate::drivers::postgres) struct LevelHeads {
    pub(in crate::drivers::postgres) times: Vec<String>,
    pub(in crate::drivers::postgres) numbers: Vec<i64>,
    /// The numbers of the messages before those positions. They were leased during the survey.
    pub(in crate::drivers::postgres) leased: Vec<i64>,
}

impl LevelHeads {
    /// Returns the heads that follow `earlier`, and the number of dead rows between the two. Starts to keep heads only if
    /// there are many such rows.
    pub(super) async fn survey(
        earlier: Option<&Self>,
        connection: &Connection,
        queue: &str,
        pace: Pace,
    ) -> Result<(Option<Self>, u32)> {
        if let Some(earlier) = earlier {
            return earlier.advance(connection, queue, pace).await.map(|(heads, dead)| (Some(heads), dead));
        }
        let rows = connection.query(OPERATION, COUNT_LEVEL_ENTRIES, &[(&queue, Type::TEXT)]).await?;
        let entries = rows.first().map_or(Ok(0), entries_read).map_err(|error| classify(OPERATION, error))?;
        if entries < MANY {
            return Ok((None, 0));
        }
        let (heads, dead) = Self::default().advance(connection, queue, pace).await?;
        Ok(((dead >= MANY).then_some(heads), dead))
    }

    async fn advance(&self, connection: &Connection, queue: &str, pace: Pace) -> Result<(Self, u32)> {
        let margin = pace.margin.as_secs_f64();
        let values = [
            (&queue as _, Type::TEXT),
            (&self.times as _, Type::TEXT_ARRAY),
            (&self.numbers as _, Type::INT8_ARRAY),
            (&self.leased as _, Type::INT8_ARRAY),
            (&margin as _, Type::FLOAT8),
        ];
        let (mut heads, mut all_dead) = (Self::default(), 0_u32);
        for row in connection.query(OPERATION, PROBE_LEVELS, &values).await? {
            let (head, dead) = Head::read(&row).map_err(|error| classify(OPERATION, error))?;
            heads.times.push(head.position.0);
            heads.numbers.push(head.position.1);
            heads.leased.extend(head.leased);
            all_dead = all_dead.saturating_add(dead);
        }
        Ok((heads, all_dead))
    }
}

//! Notices row-level security without a policy, under which a table looks empty.

use tokio_postgres::Row;

use crate::error::{Error, ErrorKind, Result};

/// The column `without_policy`: a table on which row-level security is active, and no policy allows the user its command.
///
/// `$tables` and `$commands` are array literals of the same length. The commands are the codes of `pg_policy.polcmd`: `r`
/// for `SELECT`, `w` for `UPDATE`, `d` for `DELETE`, and `*` for all. The role 0 is `PUBLIC`.
macro_rules! without_policy {
    ($tables:literal, $commands:literal) => {
        concat!(
            "(
    SELECT min(relation) FROM unnest('",
            $tables,
            "'::text[], '",
            $commands,
            "'::text[]) AS needed (relation, command)
    WHERE row_security_active(relation) AND NOT EXISTS (
        SELECT FROM pg_catalog.pg_policy, unnest(polroles) AS role
        WHERE polrelid = relation::regclass AND polpermissive AND polcmd::text IN ('*', command)
            AND CASE role WHEN 0 THEN true ELSE pg_has_role(role, 'USAGE') END
    )
) AS without_policy"
        )
    };
}
pub(super) use without_policy;

pub(super) fn hidden_rows(table: &str) -> String {
    format!(
        "row-level security hides the rows of `{table}`; run `CREATE POLICY windlass ON {table} TO <user> USING (true)`"
    )
}

/// Returns `Refused` if the column `without_policy` has a table.
pub(super) fn check(operation: &'static str, row: &Row) -> Result<()> {
    let refuse = |table| Err(Error::new(ErrorKind::Refused, operation).with_message(hidden_rows(table)));
    row.get::<_, Option<&str>>("without_policy").map_or(Ok(()), refuse)
}

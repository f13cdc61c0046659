//! Joins the SQL scripts from their parts, each of which is a sequence of PL/pgSQL statements.

macro_rules! part {
    ($($name:literal)+) => { concat!($("\n", include_str!(concat!($name, ".sql"))),+) };
}

macro_rules! script {
    ($($part:expr),+) => {
        concat!(
"-- Creates the queues of windlass, or migrates them. This script can run again, and several services can run it at once.
SELECT pg_advisory_xact_lock(hashtext('windlass'));

-- Refreshes the caches of this session, in case another one has created the schema meanwhile.
SELECT FROM pg_catalog.pg_namespace LIMIT 0;

-- One block, so that it takes effect as a whole or not at all, also outside a transaction.
DO $schema$
DECLARE
    callers_lock_timeout text := current_setting('lock_timeout');
    earlier_tables oid[];
    triggers text[];
    alters_queues bool;
    alters_messages bool;
    alters_notes bool;
    is_partitioned bool;
    replaces_delete_trigger bool;
BEGIN
",
            $($part),+,
"
PERFORM set_config('lock_timeout', callers_lock_timeout, true);
END
$schema$;
"
        )
    };
}

pub(crate) const WHOLE: &str = script!(
    part!("tables" "publishing" "queues" "keyed" "heads" "latest" "promote" "conversion" "limits" "progress" "grants"),
    part!("inspect" "lock" "alter_queues" "alter_messages" "alter_notes" "triggers")
);

/// Adds only the columns of the queues. In a transaction of its own, it leaves one table for [`WHOLE`] to lock. A busy
/// service may never have both of them free.
pub(super) const QUEUE_COLUMNS: &str = script!(
    part!("inspect"),
    "alters_messages := false; alters_notes := false;",
    part!("lock" "alter_queues")
);

//! Lists the migrations, and joins the script that brings any schema to the latest version.
//!
//! The script locks the tables, and runs each file in `migrations` whose number is above the version that it finds. Then it
//! installs the functions and the triggers in `schema`, which have no history. Each file is a sequence of PL/pgSQL statements.

/// A change to the schema.
struct Step {
    version: u32,
    /// The tables that it alters or indexes: `queues`, `messages` or `notes`, with commas between them.
    locks: &'static str,
    /// False if the driver also runs without it, so that a service that may not migrate still starts.
    is_required: bool,
}

macro_rules! files {
    ($folder:literal: $($name:literal)+) => { concat!($("\n", include_str!(concat!($folder, "/", $name, ".sql"))),+) };
}

/// Wraps parts of PL/pgSQL in one block, which declares the variables that the files share. It does nothing if the schema
/// is newer than the highest `$version`.
macro_rules! script {
    ([$($version:literal)+] $($part:expr),+) => {
        concat!(
"-- Creates the queues of windlass, or migrates them. This script can run again, and several services can run it at once.
SELECT pg_advisory_xact_lock(hashtext('windlass'));

-- Refreshes the caches of this session, in case another one has created the schema meanwhile.
SELECT FROM pg_catalog.pg_namespace LIMIT 0;

-- One block, so that it takes effect as a whole or not at all, also outside a transaction.
DO $schema$
DECLARE
    latest_version constant int := greatest(0", $(", ", $version,)+ ");
    callers_lock_timeout text := current_setting('lock_timeout');
    earlier_tables oid[] := ARRAY(SELECT oid FROM pg_class WHERE relnamespace = to_regnamespace('windlass'));
    earlier_functions oid[] := ARRAY(SELECT oid FROM pg_proc WHERE pronamespace = to_regnamespace('windlass'));
    found_version int;
    locks text[] := '{}';
    alters_queues bool;
BEGIN

IF to_regprocedure('windlass.schema_version()') IS NOT NULL THEN
    IF windlass.schema_version() > latest_version THEN
        RETURN;
    END IF;
END IF;
PERFORM set_config('lock_timeout', '2s', true);

SELECT coalesce(max(version), 0) INTO found_version FROM (", files!("migrations": "inspect"), ") AS inspected;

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

/// Defines `STEPS` and two scripts from one list: `SCRIPT` for the whole schema, and `QUEUE_COLUMNS`, which `scripts` runs
/// ahead of it. Each line has a version, a file in `migrations`, and the other fields of a `Step`. The last line must have
/// the highest version.
macro_rules! migrations {
    ($($version:literal $file:literal, locks: $locks:literal, is_required: $is_required:literal;)+) => {
        const STEPS: &[Step] = &[$(Step { version: $version, locks: $locks, is_required: $is_required }),+];

        pub(super) const SCRIPT: &str = script!(
            [$($version)+]
            concat!($("IF found_version < ", $version, " THEN locks := locks || '{", $locks, "}'::text[]; END IF;\n"),+),
            files!("migrations": "lock"),
            concat!($("\nIF found_version < ", $version, " THEN", files!("migrations": $file), "END IF;\n"),+),
            files!("schema": "version" "publishing" "priorities" "queues" "keyed" "heads" "latest" "promote"),
            files!("schema": "conversion" "progress" "grants" "triggers")
        );

        const QUEUE_COLUMNS: &str = script!([$($version)+] files!("migrations": "lock" "4_queue_columns"));
    };
}

migrations! {
    1 "1_tables", locks: "", is_required: true;
    2 "2_no_foreign_key", locks: "queues, messages", is_required: true;
    3 "3_publish_once", locks: "messages", is_required: true;
    4 "4_queue_columns", locks: "", is_required: true;
    4 "4_keyed_queues", locks: "messages", is_required: true;
    5 "5_heads", locks: "messages, notes", is_required: true;
    6 "6_delayed_latest_only", locks: "", is_required: false;
    6 "6_priorities", locks: "messages", is_required: false;
}

pub(super) const LATEST: u32 = STEPS[STEPS.len() - 1].version;

pub(super) const INSPECT: &str = files!("migrations": "inspect");

fn after(version: u32) -> impl Iterator<Item = &'static Step> {
    STEPS.iter().filter(move |step| step.version > version)
}

/// Returns true if the driver cannot run on this version.
pub(super) fn is_too_old(version: u32) -> bool {
    after(version).any(|step| step.is_required)
}

pub(super) fn alters_tables(version: u32) -> bool {
    after(version).any(|step| !step.locks.is_empty())
}

/// Returns the scripts that migrate this version, each for a transaction of its own.
pub(super) fn scripts(version: u32) -> &'static [&'static str] {
    match version {
        // This leaves one table for the second script to lock. A busy service may never have both of them free.
        2 | 3 => &[QUEUE_COLUMNS, SCRIPT],
        _ => &[SCRIPT],
    }
}

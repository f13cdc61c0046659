//! Finds out if a source can work, and warns about risks to the file.

use std::path::Path;

use super::errors::{Failure, Outcome};
use super::leases::Source;
use super::transaction::Transaction;
use super::{LOG, clock, wal};
use crate::engine::{Findings, Look};
use crate::error::Escaped;

/// The file systems on which the locks of SQLite do not reach other machines.
const REMOTE: [&str; 8] = ["9p", "ceph", "cifs", "fuse.gcsfuse", "fuse.sshfs", "nfs", "nfs4", "smb3"];

pub(super) fn look(transaction: &mut Transaction<'_>, source: &Source, look: Look) -> Outcome<Findings> {
    let (Source { queue, dead_letters, .. }, mut findings) = (source, Findings::default());
    source.check_queue(transaction, look.operation)?;
    if !source.creates_dead_letters && !transaction.has_queue(dead_letters)? {
        if look.is_first {
            return Err(Failure::missing_queue(look.operation, dead_letters));
        }
        findings.warn(
            "dead-letter queue",
            format!(
                "the dead-letter queue {dead_letters:?} no longer exists, so dead-lettering will fail; \
                 create it again with `create_queue`"
            ),
        );
    }
    // A fetch looks only at the first delayed messages.
    clock::follow(transaction, queue, 1_000)?;
    clock::follow(transaction, dead_letters, 1)?;
    Ok(findings)
}

/// `is_shared` is true if the file also has the tables of an application.
pub(super) fn warn_about_file(path: &Path, is_shared: bool) {
    if is_shared && wal::has_reset_race(rusqlite::version_number()) {
        tracing::warn!(
            target: LOG, file = %Escaped(path.display()), version = rusqlite::version(),
            "this SQLite version has a bug that can lose commits when another connection checkpoints the \
             WAL; upgrade `libsqlite3-sys` to get SQLite 3.51.3 or later (for a workaround, see \
             `docs/brokers/sqlite.md`)",
        );
    }
    // Only Linux has this list.
    let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    if let Some(risk) = risk_of_mount(&mounts, path) {
        tracing::warn!(target: LOG, file = %Escaped(path.display()), "{}", Escaped(risk));
    }
}

fn risk_of_mount(mounts: &str, path: &Path) -> Option<&'static str> {
    let mounts = mounts.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(1);
        Some((fields.next()?.replace("\\040", " "), fields.next()?))
    });
    let (place, kind) =
        mounts.filter(|(place, _)| path.starts_with(place)).max_by_key(|(place, _)| place.len())?;
    if path == Path::new(&place) {
        return Some(
            "the latest messages will be lost when the container is removed, because the database file is mounted \
             without its `-wal` file; mount the directory instead",
        );
    }
    REMOTE.contains(&kind).then_some(
        "the database file is on a network file system, where it can be corrupted if two machines open it; \
         move it to a local disk",
    )
}

#[test]
fn a_remote_folder_and_a_single_mounted_file_are_risks() {
    let mounts =
        "/dev/vda / ext4 rw 0 0\nnas:/a /mnt/my\\040data nfs4 rw 0 0\n/dev/vdb /app/queue.db ext4 rw 0 0\n";
    let risk = |path: &str| risk_of_mount(mounts, path.as_ref());
    assert!(risk("/mnt/my data/queue.db").unwrap().contains("on a network"));
    assert!(risk("/app/queue.db").unwrap().contains("mount the directory"));
    assert_eq!(risk("/mnt/my database.db"), None);
}

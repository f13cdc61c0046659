//! Opens the file, and begins and ends transactions. Runs on the thread of the worker.
//!
//! Refuses a file that cannot keep its messages: one on an unsafe mount, one with a newer schema, and one that was
//! moved while it was open. "The log" is the write-ahead log (`-wal`), whose checkpoints are in `wal.rs`.

use std::fs::Metadata;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;
use rusqlite::{Connection, ErrorCode, OpenFlags};

use super::errors::{Failure, Outcome};
use super::options::{Mode, Options};
use super::transaction::Access;
use super::wal::{self, Wal};
use super::{LOG, VERSION};
use crate::error::Escaped;

/// The file systems that several machines can mount. Those do not share the index of the log, so they overwrite each
/// other's commits: <https://www.sqlite.org/wal.html>.
const NETWORK_FILE_SYSTEMS: [&str; 7] = ["ceph", "cifs", "fuse.gcsfuse", "fuse.sshfs", "nfs", "nfs4", "smb3"];

/// An open database.
pub(super) struct File {
    pub(super) connection: Connection,
    /// `None` until the first write, and in memory.
    wal: Option<Wal>,
    /// The paths that `check_not_moved` watches: first the database file, and from the first write on, its log. Empty in
    /// memory.
    identities: Vec<(PathBuf, Option<Identity>)>,
    /// True while `PRAGMA synchronous` is `FULL`, so that commits wait for the disk. `begin` changes it as needed.
    is_durable: bool,
    /// True once the file or its log was moved, replaced or deleted. All later transactions fail.
    has_moved: bool,
}

/// The device and the number of a file. Windows has none, but does not let an open file be deleted.
type Identity = (u64, u64);

#[cfg(unix)]
fn identity(metadata: &Metadata) -> Identity {
    use std::os::unix::fs::MetadataExt;
    (metadata.dev(), metadata.ino())
}

#[cfg(not(unix))]
fn identity(_: &Metadata) -> Identity {
    (0, 0)
}

/// Does not open the file, because closing any descriptor of it would end the locks of this process.
fn identity_of(path: &Path) -> Option<Identity> {
    path.metadata().ok().as_ref().map(identity)
}

fn connect(path: &Path, flags: OpenFlags) -> Outcome<Connection> {
    let connection = Connection::open_with_flags(path, flags | OpenFlags::SQLITE_OPEN_NO_MUTEX)?;
    // The worker waits for locks by itself, so that it can read meanwhile.
    connection.busy_timeout(Duration::ZERO)?;
    connection.set_prepared_statement_cache_capacity(64);
    // macOS flushes the cache of the disk only on request.
    connection
        .execute_batch("PRAGMA fullfsync = ON; PRAGMA synchronous = FULL; PRAGMA temp_store = MEMORY")?;
    Ok(connection)
}

impl File {
    pub(super) fn open(options: &Options, access: Access) -> Outcome<Self> {
        let Options { path, mode, .. } = options;
        let may_create = match mode {
            Mode::Create | Mode::Memory => true,
            Mode::CreateLater => access == Access::Create,
            Mode::Existing | Mode::ReadOnly => false,
        };
        if *mode != Mode::Memory && matches!(path.try_exists(), Ok(false)) {
            if !path.parent().is_some_and(Path::is_dir) {
                return Err(Failure::NoFolder);
            } else if !may_create {
                return Err(Failure::NoFile);
            }
        }
        if path.is_dir() {
            return Err(Failure::IsFolder);
        }
        if !matches!(mode, Mode::Memory | Mode::ReadOnly) {
            check_mount(options)?;
        }
        let flags = match mode {
            Mode::ReadOnly => OpenFlags::SQLITE_OPEN_READ_ONLY,
            _ if may_create => OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_CREATE,
            _ => OpenFlags::SQLITE_OPEN_READ_WRITE,
        };
        let connection = connect(path, flags)?;
        // SQLite keeps the log beside the target of a link.
        let real = (*mode != Mode::Memory).then(|| path.canonicalize().unwrap_or_else(|_| path.clone()));
        let identities = real.into_iter().map(|path| (path.clone(), identity_of(&path))).collect();
        Ok(Self { connection, wal: None, identities, is_durable: true, has_moved: false })
    }

    /// Returns the path of the log, unless this connection has never written, or is in memory.
    pub(super) fn log(&self) -> Option<&Path> {
        self.identities.get(1).map(|(path, _)| &**path)
    }

    /// Fails if the path no longer leads to the open file. Its commits would then be lost silently, so this rolls back.
    ///
    /// The file is not opened again, because other connections may still use the same log for the old file.
    pub(super) fn check_not_moved(&mut self) -> Outcome<()> {
        let is_gone = |(path, known): &(PathBuf, _)| match path.metadata() {
            Ok(found) => Some(identity(&found)) != *known,
            Err(error) => error.kind() == std::io::ErrorKind::NotFound,
        };
        if !self.has_moved && self.identities.iter().any(is_gone) {
            self.has_moved = true;
            self.roll_back();
            // Makes a moved file whole, and keeps the old log from damaging a new file.
            if let Err(error) = self.connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(())) {
                tracing::warn!(
                    target: LOG, error = %Escaped(error),
                    "failed to checkpoint a database file that was moved or deleted, so it may lack the \
                     latest messages; if you moved it, move its `-wal` file too"
                );
            }
        }
        if self.has_moved { Err(Failure::Moved) } else { Ok(()) }
    }

    /// Turns on the write-ahead log, once. A file without queues stays as it is, unless the work creates them.
    fn prepare_for_writing(&mut self, access: Access) -> Outcome<()> {
        let Some((path, _)) = self.identities.first().filter(|_| self.wal.is_none()).cloned() else {
            return Ok(());
        };
        if version(&self.connection)? > 0 {
            // SQLite opens a read-only file without an error, and even begins a transaction for writing.
            self.run("DELETE FROM windlass_schema WHERE 0")?;
        } else if access != Access::Create {
            return Err(Failure::NoSchema);
        }
        let mode: String = self.connection.query_row("PRAGMA journal_mode = WAL", [], |row| row.get(0))?;
        if mode != "wal" {
            return Err(Failure::NoWal);
        }
        // The first read after the change creates the log.
        let is_shared = is_shared(&self.connection)?;
        let log = wal::path_of(&path);
        self.wal =
            Some(Wal::new(&self.connection, connect(&path, OpenFlags::SQLITE_OPEN_READ_WRITE)?, &log)?);
        self.identities.push((log.clone(), identity_of(&log)));
        warn_about_file(&path, is_shared);
        Ok(())
    }

    /// Begins a transaction on tables of a known version. One that writes takes the lock at once, so its work cannot fail
    /// for a lock.
    pub(super) fn begin(&mut self, access: Access) -> Outcome<()> {
        self.check_not_moved()?;
        if access == Access::Read {
            self.run("BEGIN")?;
        } else {
            self.prepare_for_writing(access)?;
            if self.is_durable != (access >= Access::Durable) {
                let level = if self.is_durable { "NORMAL" } else { "FULL" };
                self.connection.execute_batch(&format!("PRAGMA synchronous = {level}"))?;
                self.is_durable = !self.is_durable;
            }
            self.run("BEGIN IMMEDIATE")?;
        }
        let checked = match access {
            Access::Create => version(&self.connection).map(drop),
            _ => check_version(&self.connection),
        };
        checked.inspect_err(|_| self.roll_back())
    }

    pub(super) fn commit(&mut self) -> Outcome<()> {
        // Calls that have started after the check in `begin` may have joined the transaction.
        self.check_not_moved()?;
        self.run("COMMIT").inspect_err(|_| self.roll_back()).map_err(|failure| match failure {
            Failure::Sqlite(error) if error.sqlite_error_code() == Some(ErrorCode::SystemIoFailure) => {
                Failure::Uncertain(error)
            }
            failure => failure,
        })
    }

    /// Ends the transaction, unless an error has ended it.
    pub(super) fn roll_back(&self) {
        if !self.connection.is_autocommit()
            && let Err(failure) = self.run("ROLLBACK")
        {
            tracing::warn!(
                target: LOG, error = %Escaped(format!("{failure:?}")),
                "failed to roll back a transaction, so the database may stay locked; if later operations \
                 keep failing, restart this process"
            );
        }
    }

    fn run(&self, statement: &str) -> Outcome<()> {
        self.connection.prepare_cached(statement)?.execute([])?;
        Ok(())
    }

    /// Moves the log into the file, if it is long or the disk is full.
    pub(super) fn checkpoint(&mut self, is_disk_full: bool) {
        if let Some(wal) = &mut self.wal {
            wal.shorten(&self.connection, is_disk_full);
        }
    }

    /// Like [`checkpoint`](Self::checkpoint), also if this connection has never written.
    pub(super) fn checkpoint_for_others(&mut self) {
        let is_long = |(path, _): &(PathBuf, _)| wal::size(&wal::path_of(path)) > wal::LIMIT;
        if !self.identities.first().is_some_and(is_long) {
            return;
        }
        match self.prepare_for_writing(Access::Write) {
            Ok(()) => self.checkpoint(false),
            // The file has no queues, is locked, or belongs to another user. Its writers report what matters.
            Err(failure) => tracing::debug!(target: LOG, ?failure, "cannot shorten the write-ahead log"),
        }
    }

    /// Closes one file at a time. SQLite 3.51.0 and 3.51.1 can deadlock if two threads close the same one.
    pub(super) fn close(self) {
        static CLOSING: Mutex<()> = Mutex::new(());
        if let Some(wal) = self.wal.as_ref().filter(|_| !self.has_moved) {
            wal.copy_before_close(&self.connection);
        }
        let _alone = CLOSING.lock();
        drop(self);
    }
}

#[derive(Debug, PartialEq)]
enum Mount {
    Local,
    Network,
    /// The folder of a virtual machine's host. Sandboxes also present their private disks in this way.
    Host,
    /// The file is mounted without its folder, so the log is somewhere else.
    SingleFile,
}

/// Checks the place of a file that is about to be opened for writing. The file need not exist.
fn check_mount(Options { path, is_single_host, .. }: &Options) -> Outcome<()> {
    // Only Linux has this list.
    let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let in_real_folder = || Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
    let real = path.canonicalize().ok().or_else(in_real_folder);
    match find_mount(&mounts, real.as_ref().unwrap_or(path)) {
        Mount::SingleFile => return Err(Failure::MountedAlone),
        Mount::Network if !is_single_host => return Err(Failure::OnNetwork),
        Mount::Host if !is_single_host => tracing::warn!(
            target: LOG, file = %Escaped(path.display()),
            "the database file is in a folder that may be shared with the host, and can be corrupted if both \
             sides open it; move it to a local disk, or add `single_host=true` to the URL"
        ),
        _ => {}
    }
    Ok(())
}

/// Classifies the innermost mount that contains `path`. `mounts` is the text of `/proc/self/mounts`, whose lines start
/// with the device, the mount point (with `\040` for a space) and the type of the file system.
fn find_mount(mounts: &str, path: &Path) -> Mount {
    let mounts = mounts.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(1);
        Some((fields.next()?.replace("\\040", " "), fields.next()?))
    });
    match mounts.filter(|(place, _)| path.starts_with(place)).max_by_key(|(place, _)| place.len()) {
        Some((place, _)) if path == Path::new(&place) => Mount::SingleFile,
        Some((_, kind)) if NETWORK_FILE_SYSTEMS.contains(&kind) => Mount::Network,
        Some((_, "9p")) => Mount::Host,
        _ => Mount::Local,
    }
}

/// Returns the version of the tables, or 0 if the file has none.
pub(super) fn version(connection: &Connection) -> Outcome<u32> {
    let found = connection
        .prepare_cached("SELECT coalesce(max(version), 0) FROM windlass_schema")
        .and_then(|mut select| select.query_row([], |row| row.get(0)));
    match found.map_err(Failure::from) {
        Ok(version) if version > VERSION => Err(Failure::NewerSchema(version)),
        Err(Failure::NoSchema) => Ok(0),
        found => found,
    }
}

/// Fails unless the file has tables that this version can use.
fn check_version(connection: &Connection) -> Outcome<()> {
    if version(connection)? == 0 { Err(Failure::NoSchema) } else { Ok(()) }
}

/// Returns true if the file also has tables of an application.
pub(super) fn is_shared(connection: &Connection) -> Outcome<bool> {
    let select = "SELECT 1 FROM sqlite_master
        WHERE type = 'table' AND name NOT GLOB 'windlass_*' AND name NOT GLOB 'sqlite_*'";
    Ok(connection.prepare_cached(select)?.exists([])?)
}

/// `is_shared` is true if the file also has the tables of an application.
fn warn_about_file(path: &Path, is_shared: bool) {
    if is_shared && wal::has_reset_race(rusqlite::version_number()) {
        tracing::warn!(
            target: LOG, file = %Escaped(path.display()), version = rusqlite::version(),
            "this SQLite version has a bug that can lose commits when another connection checkpoints the \
             WAL; upgrade `libsqlite3-sys` to get SQLite 3.51.3 or later (for a workaround, see \
             `docs/reference/sqlite.md`)",
        );
    }
}

#[test]
fn the_innermost_mount_of_a_file_decides() {
    let mounts = "/dev/vda / ext4 rw 0 0\nnas:/a /mnt/my\\040data nfs4 rw 0 0\n/dev/vdb /app/queue.db ext4 rw 0 0\n\
                  C: /mnt/c 9p rw 0 0";
    for (path, mount) in [
        ("/mnt/my data/queue.db", Mount::Network),
        ("/app/queue.db", Mount::SingleFile),
        ("/mnt/c/queue.db", Mount::Host),
        ("/mnt/my database.db", Mount::Local),
    ] {
        assert_eq!(find_mount(mounts, path.as_ref()), mount, "{path}");
    }
}

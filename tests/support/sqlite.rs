//! Files for SQLite.

use std::path::{Path, PathBuf};
use std::rc::Rc;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use rusqlite::Connection;
use rusqlite::types::FromSql;
use windlass::Broker;

use super::folders::scratch_folder;
use super::wait::LIMIT;

/// The path of a database in a new folder, which is deleted with this value.
pub struct File(PathBuf);

impl File {
    pub fn new() -> Self {
        #[cfg(unix)]
        allow_many_files();
        let folder = scratch_folder().join(format!("sqlite-{}", uuid::Uuid::new_v4()));
        std::fs::create_dir_all(&folder).unwrap();
        Self(folder.join("queue.db"))
    }

    /// Returns a file that is deleted when this thread ends, and thus with the current test.
    pub fn of_thread() -> Rc<Self> {
        thread_local!(static FILE: Rc<File> = Rc::new(File::new()));
        FILE.with(Rc::clone)
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub fn folder(&self) -> &Path {
        self.0.parent().unwrap()
    }

    pub fn url(&self) -> String {
        format!("sqlite://{}", utf8_percent_encode(self.0.to_str().unwrap(), NON_ALPHANUMERIC))
    }

    pub async fn open(&self, parameters: &str) -> Broker {
        windlass::open(&format!("{}?{parameters}", self.url())).await.unwrap()
    }

    /// Connects without windlass.
    pub fn connect(&self) -> Connection {
        let connection = Connection::open(&self.0).unwrap();
        connection.busy_timeout(LIMIT).unwrap();
        connection
    }

    pub fn execute(&self, statements: &str) {
        self.connect().execute_batch(statements).unwrap();
    }

    pub fn select<T: FromSql>(&self, statement: &str) -> T {
        self.connect().query_row(statement, [], |row| row.get(0)).unwrap()
    }

    /// Returns the size of the file whose name has this further ending, such as `-wal`.
    pub fn size(&self, ending: &str) -> u64 {
        self.folder().join(format!("queue.db{ending}")).metadata().map_or(0, |found| found.len())
    }
}

/// Raises the limit for open files. macOS starts with 256, which 32 tests at once exceed.
#[cfg(unix)]
fn allow_many_files() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    let limit = getrlimit(Resource::Nofile);
    let wanted = limit.maximum.unwrap_or(u64::MAX).min(10_240);
    if limit.current.is_some_and(|current| current < wanted) {
        setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), ..limit }).unwrap();
    }
}

impl Drop for File {
    fn drop(&mut self) {
        // A broker may be closing its files meanwhile.
        if let Err(error) = std::fs::remove_dir_all(self.folder()) {
            println!("cannot delete {}: {error}", self.folder().display());
        }
    }
}

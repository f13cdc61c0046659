//! The file in which all replicas record their calls. Appends are atomic, so it has the order in which things happened.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;

use uuid::Uuid;

pub(super) fn append(mut file: &File, event: &str, process: u32, key: &str, number: u64) {
    file.write_all(format!("{event} {process} {key} {number}\n").as_bytes()).unwrap();
}

/// Reads the file as it grows, and panics at the first call that breaks the order.
pub(super) struct Calls {
    pub(super) path: PathBuf,
    writer: File,
    reader: BufReader<File>,
    line: String,
    killed: HashSet<u32>,
    keys: HashMap<String, Key>,
    pub(super) workers: HashSet<u32>,
}

#[derive(Default)]
struct Key {
    /// The number of its messages that have succeeded, which is also the number of the next one.
    finished: u64,
    running_in: Option<u32>,
}

impl Calls {
    pub(super) fn new() -> Self {
        let path = std::env::temp_dir().join(format!("windlass-calls-{}", Uuid::new_v4()));
        Self {
            writer: File::options().create_new(true).append(true).open(&path).unwrap(),
            reader: BufReader::new(File::open(&path).unwrap()),
            path,
            line: String::new(),
            killed: HashSet::new(),
            keys: HashMap::new(),
            workers: HashSet::new(),
        }
    }

    pub(super) fn announce_kill(&self, process: u32) {
        append(&self.writer, "killed", process, "-", 0);
    }

    /// Returns the number of messages that have succeeded.
    pub(super) fn finished(&mut self) -> u64 {
        while self.reader.read_line(&mut self.line).unwrap() > 0 && self.line.ends_with('\n') {
            let line = std::mem::take(&mut self.line);
            self.check(&line);
        }
        self.keys.values().map(|key| key.finished).sum()
    }

    fn check(&mut self, line: &str) {
        let [event, process, key, number] = Vec::from_iter(line.split_whitespace()).try_into().unwrap();
        let process = process.parse().unwrap();
        let number: u64 = number.parse().unwrap();
        let key = self.keys.entry(key.to_owned()).or_default();
        match event {
            "killed" => _ = self.killed.insert(process),
            "begins" => {
                assert!(number <= key.finished, "message {} is overtaken: {line}", key.finished);
                let other = key.running_in.replace(process).filter(|other| !self.killed.contains(other));
                assert_eq!(other, None, "two messages of a key run at once: {line}");
                self.workers.insert(process);
            }
            _ => {
                assert_eq!(
                    key.running_in.take(),
                    Some(process),
                    "two messages of a key have run at once: {line}"
                );
                key.finished += u64::from(event == "succeeds" && number == key.finished);
            }
        }
    }
}

impl Drop for Calls {
    fn drop(&mut self) {
        fs::remove_file(&self.path).unwrap();
    }
}

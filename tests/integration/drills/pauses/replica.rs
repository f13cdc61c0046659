//! One process of the service, as the drill controls it.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use crate::ledger::Ledger;
use crate::service::{self, Order};

/// A running process. It is killed when it is dropped, and the ledger then has all that it has reported.
pub(crate) struct Replica {
    process: Child,
    /// `None` only while it is dropped.
    reader: Option<JoinHandle<()>>,
    /// All orders so far, with their numbers.
    pub(crate) orders: Vec<(usize, Order)>,
}

impl Replica {
    pub(crate) fn start(url: &str, ledger: Arc<Mutex<Ledger>>) -> Self {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", "--ignored", "--nocapture", service::TEST]).env("WINDLASS_CHILD", url);
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let reader = std::thread::spawn(move || {
            for line in lines {
                // A kill can cut the last line short.
                if let Some(Ok(report)) = line.unwrap().strip_prefix('#').map(serde_json::from_str) {
                    ledger.lock().unwrap().read(report);
                }
            }
        });
        Self { process, reader: Some(reader), orders: Vec::new() }
    }

    pub(crate) fn send(&mut self, number: usize, order: Order) {
        let line = serde_json::to_string(&(number, &order)).unwrap() + "\n";
        self.process.stdin.as_mut().unwrap().write_all(line.as_bytes()).expect("the replica runs");
        self.orders.push((number, order));
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
        self.reader.take().unwrap().join().unwrap();
    }
}

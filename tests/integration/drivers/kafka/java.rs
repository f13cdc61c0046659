//! Controls `Client.java`. All tests share one process, which uses the shared broker and ends with its input.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use std::sync::{OnceLock, mpsc};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use tokio::sync::oneshot;

use crate::support::bounded;
use crate::support::kafka::Kafka;

/// A record as Kafka stores it.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Raw {
    pub(crate) key: Option<Bytes>,
    pub(crate) value: Option<Bytes>,
    pub(crate) headers: Vec<(String, Option<Bytes>)>,
}

impl Raw {
    pub(crate) fn new(value: impl AsRef<[u8]>) -> Self {
        Self { value: Some(Bytes::copy_from_slice(value.as_ref())), ..Self::default() }
    }

    pub(crate) fn tombstone(key: impl AsRef<[u8]>) -> Self {
        Self::default().key(key)
    }

    pub(crate) fn key(self, key: impl AsRef<[u8]>) -> Self {
        Self { key: Some(Bytes::copy_from_slice(key.as_ref())), ..self }
    }

    pub(crate) fn header(mut self, name: &str, value: impl AsRef<[u8]>) -> Self {
        self.headers.push((name.into(), Some(Bytes::copy_from_slice(value.as_ref()))));
        self
    }

    pub(crate) fn null_header(mut self, name: &str) -> Self {
        self.headers.push((name.into(), None));
        self
    }

    fn print(&self) -> String {
        let encode =
            |bytes: &Option<Bytes>| bytes.as_ref().map_or("-".into(), |bytes| STANDARD.encode(bytes));
        let headers = self.headers.iter().flat_map(|(name, value)| [name.clone(), encode(value)]);
        [encode(&self.key), encode(&self.value)].into_iter().chain(headers).collect::<Vec<_>>().join(",")
    }

    fn parse(text: &str) -> Self {
        let decode = |text: &str| (text != "-").then(|| STANDARD.decode(text).unwrap().into());
        let fields: Vec<_> = text.split(',').collect();
        let headers = fields[2..].chunks(2).map(|pair| (pair[0].into(), decode(pair[1]))).collect();
        Self { key: decode(fields[0]), value: decode(fields[1]), headers }
    }
}

/// Sends records, and returns their partitions.
pub(crate) async fn send(topic: &str, records: &[Raw]) -> Vec<i32> {
    let partitions = run(&format!("send {topic} none"), records).await;
    partitions.iter().map(|partition| partition.parse().unwrap()).collect()
}

/// Returns all records of a topic.
pub(crate) async fn read(topic: &str) -> Vec<Raw> {
    run(&format!("read {topic}"), &[]).await.iter().map(|record| Raw::parse(record)).collect()
}

/// Runs a command, and returns the words of its result. Panics if Java throws an exception.
pub(crate) async fn run(command: &str, records: &[Raw]) -> Vec<String> {
    static PROCESS: OnceLock<mpsc::Sender<Request>> = OnceLock::new();
    let (address, (reply, result)) = (Kafka::shared().await.address(), oneshot::channel());
    let line = records.iter().fold(command.to_owned(), |line, record| line + " " + &record.print());
    PROCESS.get_or_init(|| start(address)).send((line, reply)).unwrap();
    let result = bounded(command, result).await.expect("Java is running");
    let words = result.strip_prefix("ok ").unwrap_or_else(|| panic!("{command}: {result}"));
    words.split_terminator(' ').map(str::to_owned).collect()
}

type Request = (String, oneshot::Sender<String>);

/// Starts the process on a thread, because it outlives the runtime of a test.
fn start(address: String) -> mpsc::Sender<Request> {
    const SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/drivers/kafka/Client.java");
    let (sender, requests) = mpsc::channel::<Request>();
    std::thread::spawn(move || {
        let mut command = Command::new(std::env::var("KAFKA_SERVER").unwrap());
        command.args(["java", "-Dorg.slf4j.simpleLogger.defaultLogLevel=error", SOURCE, &address]);
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut results = BufReader::new(process.stdout.take().unwrap()).lines();
        for (line, reply) in requests {
            writeln!(process.stdin.as_ref().unwrap(), "{line}").unwrap();
            drop(reply.send(results.next().unwrap().unwrap())); // the test may have failed meanwhile
        }
        process.wait().unwrap();
    });
    sender
}

//! The programs that are compared, and their processes.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use windlass::clock::{SystemClock, within};

use crate::job::{self, Job, Task};
use crate::meter::Measurement;
use crate::options::Options;
use crate::traffic::{MEDIUM_BYTES, Priorities, Traffic};
use crate::workloads::latency::Pace;
use crate::workloads::publish::Publishing;

const PEERS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../benches/peers/run");
const TURN_LIMIT: Duration = Duration::from_secs(600);

#[derive(Clone, PartialEq)]
pub(crate) enum Side {
    Windlass,
    /// windlass with the logger of the README.
    Logged,
    /// The executable of this bench from another commit.
    Baseline(PathBuf),
    Plain,
    /// A name that `benches/peers/run` knows.
    Peer(&'static str),
}

impl Side {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Windlass => "windlass",
            Self::Logged => "with a logger",
            Self::Baseline(_) => "baseline",
            Self::Plain => "plain client",
            Self::Peer(name) => name,
        }
    }

    /// Starts the process for a job. A peer prepares its own queue, over `direct_port`.
    pub(crate) fn spawn(&self, job: &Job, direct_port: u16) -> Client {
        self.spawn_under(&[], job, direct_port)
    }

    /// Starts the process under another program, such as valgrind. `prefix` has that program and its arguments.
    pub(crate) fn spawn_under(&self, prefix: &[&str], job: &Job, direct_port: u16) -> Client {
        let program = match self {
            Self::Windlass | Self::Logged | Self::Plain => std::env::current_exe().unwrap(),
            Self::Baseline(program) => program.clone(),
            Self::Peer(_) => PEERS.into(),
        };
        let mut words = prefix.iter().map(OsStr::new).chain([program.as_os_str()]);
        let mut command = Command::new(words.next().unwrap());
        command.args(words);
        if let Self::Peer(name) = self {
            let (task, amount, rest) = peer_task(job.task);
            let place = |port: u16| job.address.file().map_or_else(|| port.to_string(), str::to_owned);
            command.args([*name, task]).args([job.address.port, direct_port].map(place));
            command.args([amount, rest].map(|number| number.to_string()));
        } else {
            command.args([job::FLAG, &serde_json::to_string(job).unwrap()]);
        }
        let spawned = command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn();
        let mut process = spawned.unwrap_or_else(|error| panic!("cannot start {}: {error}", self.name()));
        Client { output: BufReader::new(process.stdout.take().unwrap()).lines(), process }
    }
}

/// Returns the name of a task, its messages or milliseconds, and the milliseconds of rest.
fn peer_task(task: Task) -> (&'static str, u128, u128) {
    match task {
        Task::Consume(Traffic { bytes: MEDIUM_BYTES, small, .. }) => ("drain-32k", small as u128, 0),
        Task::Publish(Publishing::Bulk, time, Traffic { bytes: MEDIUM_BYTES, .. }) => {
            ("bulk-32k", time.as_millis(), 0)
        }
        Task::Consume(Traffic { priorities: Priorities::Mixed, small, .. }) => {
            ("drain-mixed", small as u128, 0)
        }
        Task::Consume(traffic) => ("drain", traffic.small as u128, 0),
        Task::Publish(Publishing::Single, time, _) => ("single", time.as_millis(), 0),
        Task::Publish(Publishing::Concurrent, time, _) => ("concurrent", time.as_millis(), 0),
        Task::Publish(Publishing::Bulk, time, _) => ("bulk", time.as_millis(), 0),
        Task::Latency(Pace { time, rest, .. }) => ("latency", time.as_millis(), rest.as_millis()),
        _ => panic!("peers do not have this task"),
    }
}

pub(crate) async fn install_peers(options: &Options) {
    let mut peers = BTreeSet::<&str>::new();
    for driver in &options.drivers {
        peers.extend(options.workloads.iter().flat_map(|workload| options.peers(driver, workload.name)));
    }
    for peer in peers {
        let status = Command::new(PEERS).arg(peer).status().await.unwrap();
        assert!(status.success(), "cannot install {peer}; see benches/peers/run");
    }
}

/// A running client. It is killed when it is dropped.
pub(crate) struct Client {
    process: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl Client {
    pub(crate) fn id(&self) -> u32 {
        self.process.id().expect("the client runs")
    }

    pub(crate) async fn send_line(&mut self, line: &str) {
        let input = self.process.stdin.as_mut().unwrap();
        input.write_all(format!("{line}\n").as_bytes()).await.unwrap();
    }

    /// Returns the next line of the output, or `None` at its end.
    pub(crate) async fn next_line(&mut self) -> Option<String> {
        within(&SystemClock, TURN_LIMIT, self.output.next_line()).await.expect("the turn ends").unwrap()
    }

    /// Ends the input of the client, and waits until the client has ended. Returns the remaining lines of its output.
    pub(crate) async fn output(mut self) -> Vec<String> {
        drop(self.process.stdin.take());
        let mut lines = Vec::new();
        while let Some(line) = self.next_line().await {
            lines.push(line);
        }
        let status = self.process.wait().await.unwrap();
        assert!(status.success(), "the client ended with {status}");
        lines
    }

    /// Waits until the client has ended. Returns the measurement in its last line.
    pub(crate) async fn finish(self) -> Measurement {
        let last = self.output().await.pop().unwrap_or_default();
        serde_json::from_str(&last).expect(&last)
    }
}

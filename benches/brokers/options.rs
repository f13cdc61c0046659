//! The command line.

use std::path::PathBuf;
use std::time::Duration;

use crate::drivers::{DRIVERS, Driver};
use crate::workloads::{WORKLOADS, Workload};

const DISTANCES: [(&str, Duration); 2] = [("near", Duration::ZERO), ("far", Duration::from_millis(20))];
const DEFAULT_WORKLOADS: [&str; 3] = ["drain", "publish", "latency"];
const MIXED_WORKLOADS: [&str; 5] = ["bad-10", "bad-100", "bad-1000", "keys", "large"];

const FLAGS: &str = "flags:
  --turns=N       sets the number of turns; default: 3 for rates and latency, 1 for the rest
  --seconds=S     sets the length of a turn for rates and latency; default: 1
  --quick         runs one small turn, to check that the bench works
  --alone         omits the plain client
  --logger        adds windlass with the logger of the README
  --peers         adds apalis on sqlite, postgres and redis, graphile-worker and River on postgres, and
                  BullMQ on redis and bullmq; for `keyed`, pg-boss on postgres and GroupMQ on redis;
                  for `json`, shove on classic, kafka, nats and redis; for `drain-mixed`, graphile-worker
                  and River
  --together      runs all brokers at once, for workloads that mostly wait";

#[derive(Default)]
pub(crate) struct Options {
    pub(crate) drivers: Vec<&'static Driver>,
    pub(crate) workloads: Vec<&'static Workload>,
    /// The round trips between the client and the server.
    pub(crate) distances: Vec<Duration>,
    turns: Option<usize>,
    turn_time: Option<Duration>,
    pub(crate) is_quick: bool,
    pub(crate) is_alone: bool,
    pub(crate) is_together: bool,
    pub(crate) has_logger: bool,
    has_peers: bool,
    /// This bench as built from another commit. `benches/compare` sets it.
    pub(crate) baseline: Option<PathBuf>,
}

impl Options {
    pub(crate) fn parse(arguments: &[String]) -> Result<Self, String> {
        let baseline = std::env::var_os("WINDLASS_BASELINE").map(PathBuf::from);
        let (mut options, mut filters) = (Self { baseline, ..Self::default() }, Vec::new());
        for argument in arguments {
            let invalid = || format!("`{argument}` needs a positive number");
            match argument.split_once('=').unwrap_or((argument, "")) {
                ("--bench", "") => {} // added by cargo
                ("--quick", "") => options.is_quick = true,
                ("--alone", "") => options.is_alone = true,
                ("--logger", "") => options.has_logger = true,
                ("--peers", "") => options.has_peers = true,
                ("--together", "") => options.is_together = true,
                ("--turns", turns) => {
                    options.turns = Some(turns.parse().ok().filter(|turns| *turns > 0).ok_or_else(invalid)?);
                }
                ("--seconds", seconds) => {
                    let time = seconds.parse().ok().and_then(|time| Duration::try_from_secs_f64(time).ok());
                    options.turn_time = Some(time.filter(|time| !time.is_zero()).ok_or_else(invalid)?);
                }
                ("mixed", "") => filters.extend(MIXED_WORKLOADS),
                _ if is_filter(argument) => filters.push(argument),
                _ => return Err(format!("`{argument}` is not a flag, or a filter of this build")),
            }
        }
        options.select(&filters)?;
        Ok(options)
    }

    fn select(&mut self, filters: &[&str]) -> Result<(), String> {
        self.drivers = select(DRIVERS, filters, |driver| driver.name, |name| name != "classic");
        self.workloads =
            select(WORKLOADS, filters, |workload| workload.name, |name| DEFAULT_WORKLOADS.contains(&name));
        let distances = select(&DISTANCES, filters, |distance| distance.0, |_| true);
        self.distances = distances.iter().map(|distance| distance.1).collect();
        let has_work = |driver: &&Driver| {
            self.distances.iter().any(|distance| driver.can_be_at(*distance))
                && self.workloads.iter().any(|workload| (workload.runs_on)(driver.name))
        };
        if self.drivers.iter().any(has_work) {
            Ok(())
        } else {
            Err("none of these workloads runs on these brokers at this distance".into())
        }
    }

    /// Returns the other libraries that take part in a workload.
    pub(crate) fn peers(&self, driver: &Driver, workload: &str) -> &'static [&'static str] {
        match (workload, driver.name) {
            _ if !self.has_peers => &[],
            ("drain" | "publish" | "latency", _) => driver.peers,
            ("drain-mixed", "postgres") => &["graphile-worker", "river"],
            ("json", "classic") => &["shove-rabbitmq-100", "shove-rabbitmq-16", "shove-rabbitmq-1000"],
            ("json", "kafka") => &["shove-kafka-100", "shove-kafka-16", "shove-kafka-1000"],
            ("json", "nats") => &["shove-nats-100", "shove-nats-16", "shove-nats-1000"],
            ("json", "redis") => &["shove-redis-100", "shove-redis-16", "shove-redis-1000"],
            ("keyed", "postgres") => &["pg-boss"],
            ("keyed", "redis") => &["groupmq"],
            _ => &[],
        }
    }

    /// Returns the number of turns for rates and latency.
    pub(crate) fn turns(&self) -> usize {
        self.turns.unwrap_or(if self.is_quick { 1 } else { 3 })
    }

    /// Returns the number of turns for workloads that take long.
    pub(crate) fn long_turns(&self) -> usize {
        self.turns.unwrap_or(1)
    }

    pub(crate) fn turn_time(&self) -> Duration {
        self.turn_time.unwrap_or(Duration::from_millis(if self.is_quick { 100 } else { 1_000 }))
    }
}

fn is_filter(word: &str) -> bool {
    DRIVERS.iter().any(|driver| driver.name == word)
        || WORKLOADS.iter().any(|workload| workload.name == word)
        || DISTANCES.iter().any(|(name, _)| *name == word)
}

/// Returns the items that the filters name, or the default ones if they name none.
fn select<'a, T>(
    items: &'a [T],
    filters: &[&str],
    name: fn(&T) -> &'static str,
    is_default: fn(&str) -> bool,
) -> Vec<&'a T> {
    let named = Vec::from_iter(items.iter().filter(|item| filters.contains(&name(item))));
    if named.is_empty() { items.iter().filter(|item| is_default(name(item))).collect() } else { named }
}

pub(crate) fn usage() -> String {
    let brokers = Vec::from_iter(DRIVERS.iter().map(|driver| driver.name)).join(", ");
    let workloads = WORKLOADS.iter().map(|workload| format!("  {:<15} {}", workload.name, workload.summary));
    format!(
        "usage: cargo bench --workspace --all-features --bench brokers -- [filters] [flags]

brokers, each with its feature (default: all except the classic queues of RabbitMQ):
  {brokers}

distances (default: both):
  near, far       a round trip of 0 or 20 ms

workloads (default: {}):
{}
  mixed           {}

{FLAGS}",
        DEFAULT_WORKLOADS.join(", "),
        Vec::from_iter(workloads).join("\n"),
        MIXED_WORKLOADS.join(", "),
    )
}

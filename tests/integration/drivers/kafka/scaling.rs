//! A service with two queues that scales out, rolls a deploy and scales in. Each replica has its own `Broker`.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join_all;
use rdkafka::producer::{FutureProducer, FutureRecord};
use tokio_util::task::AbortOnDropHandle;
use windlass::clock::{Clock, SystemClock};
use windlass::kafka::Record;
use windlass::{ConsumerHandle, Context, HandlerError, QueueConsumer};

use crate::support::kafka::Kafka;
use crate::support::{bounded, until_at_most};

const CLASSIC: &str = "heartbeat.interval.ms=200";
const NEW_PROTOCOL: &str = "group.protocol=consumer";

/// Shorter than a session, so that no step may wait for the end of one.
const STEP_LIMIT: Duration = Duration::from_secs(40);

#[derive(Default)]
struct Calls {
    /// The replica that has last handled a record of each partition.
    owners: BTreeMap<(Arc<str>, i32), usize>,
    offsets: BTreeMap<(Arc<str>, i32), Vec<i64>>,
    longest_wait: Duration,
}

impl Calls {
    fn note(&mut self, replica: usize, record: &Record) {
        let partition = (Arc::clone(&record.topic), record.partition);
        let wait = SystemClock.wall().duration_since(record.timestamp.unwrap()).unwrap_or_default();
        self.longest_wait = self.longest_wait.max(wait);
        self.owners.insert(partition.clone(), replica);
        self.offsets.entry(partition).or_default().push(record.offset);
    }

    fn share(&self, replica: usize, queue: &str) -> usize {
        self.owners.iter().filter(|((topic, _), owner)| &**topic == queue && **owner == replica).count()
    }
}

struct Service {
    url: String,
    queues: [String; 2],
    /// The names with which a replica opens its sources.
    sources: Vec<String>,
    partitions: usize,
    replicas: BTreeMap<usize, Vec<ConsumerHandle>>,
    calls: Arc<Mutex<Calls>>,
    _publishing: AbortOnDropHandle<()>,
}

async fn publish(producer: FutureProducer, queues: [String; 2], partitions: i32) {
    loop {
        for queue in &queues {
            let records =
                (0..partitions).map(|id| FutureRecord::<(), _>::to(queue).partition(id).payload("0"));
            for sent in join_all(records.map(|record| producer.send(record, Duration::ZERO))).await {
                sent.unwrap();
            }
        }
        SystemClock.sleep(Duration::from_millis(200)).await;
    }
}

impl Service {
    async fn new(group: &str, parameters: &str, partitions: i32) -> Self {
        let kafka = Kafka::shared().await;
        let broker = kafka.open(group).await;
        let queues = ["orders", "refunds"].map(|queue| format!("{group}-{queue}"));
        for queue in &queues {
            kafka.create_topic(queue, partitions, &[]).await;
            broker.create_queue(queue).await.unwrap();
        }
        let publishing = tokio::spawn(publish(kafka.config().create().unwrap(), queues.clone(), partitions));
        Self {
            url: format!("{}&{parameters}", kafka.url(group)),
            sources: queues.to_vec(),
            queues,
            partitions: partitions as usize,
            replicas: BTreeMap::new(),
            calls: Arc::default(),
            _publishing: AbortOnDropHandle::new(publishing),
        }
    }

    async fn start(&mut self, replica: usize) {
        let started_at = SystemClock.now();
        let broker = windlass::open(&self.url).await.unwrap();
        for name in &self.sources {
            let calls = Arc::clone(&self.calls);
            let handler = move |_: u64, context: Context| {
                calls.lock().unwrap().note(replica, context.message().metadata().unwrap());
                ready(Ok::<_, HandlerError>(()))
            };
            let consumer = QueueConsumer::new(broker.source(name).await.unwrap(), handler);
            self.replicas.entry(replica).or_default().push(consumer.start().unwrap());
        }
        assert!(SystemClock.now() - started_at < STEP_LIMIT, "{}: replica {replica} starts late", self.url);
        self.until_balanced().await;
    }

    async fn stop(&mut self, replica: usize) {
        let consumers = self.replicas.remove(&replica).unwrap();
        for report in bounded("a replica stops", join_all(consumers.iter().map(|each| each.stop()))).await {
            assert!(report.error.is_none(), "{report:?}");
        }
        self.until_balanced().await;
    }

    fn is_balanced(&self) -> bool {
        let calls = self.calls.lock().unwrap();
        let owners = BTreeSet::from_iter(calls.owners.values());
        owners.len() >= self.replicas.len().min(self.queues.len())
            && self.queues.iter().all(|queue| {
                let mut shares =
                    Vec::from_iter(self.replicas.keys().map(|replica| calls.share(*replica, queue)));
                shares.sort_unstable();
                shares.iter().sum::<usize>() == self.partitions && shares[shares.len() - 1] - shares[0] <= 1
            })
    }

    async fn until_balanced(&self) {
        self.calls.lock().unwrap().owners.clear();
        let balanced = until_at_most(STEP_LIMIT, async || self.is_balanced().then_some(())).await;
        assert!(balanced.is_some(), "{}: {:?}", self.url, self.calls.lock().unwrap().owners);
    }

    /// Starts three replicas, replaces some, and stops all but one. Returns the longest wait of a record.
    async fn scale(mut self, replaced: usize) -> Duration {
        self.start(0).await;
        self.calls.lock().unwrap().longest_wait = Duration::ZERO;
        self.start(1).await;
        self.start(2).await;
        for replica in 0..replaced {
            self.start(replica + 3).await;
            self.stop(replica).await;
        }
        self.stop(replaced).await;
        self.stop(replaced + 1).await;
        let calls = self.calls.lock().unwrap();
        for offsets in calls.offsets.values() {
            assert!(offsets.iter().copied().eq(0..offsets.len() as i64), "{}: {offsets:?}", self.url);
        }
        calls.longest_wait
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_replica_gets_its_share_of_each_queue() {
    Service::new("scale", CLASSIC, 6).await.scale(0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_replica_gets_its_share_of_each_queue_with_the_new_protocol() {
    Service::new("scale-new", NEW_PROTOCOL, 6).await.scale(0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_replica_gets_its_share_of_each_topic_of_a_list() {
    let mut service = Service::new("scale-list", CLASSIC, 4).await;
    service.sources = vec![service.queues.join(",")];
    service.start(0).await;
    service.start(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn queues_with_one_partition_go_to_different_replicas_with_both_protocols() {
    let classic = Service::new("scale-single", CLASSIC, 1).await;
    let new = Service::new("scale-single-new", NEW_PROTOCOL, 1).await;
    tokio::join!(classic.scale(0), new.scale(0));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; see `tests/run long`"]
async fn a_rolling_deploy_pauses_no_partition_for_long_with_both_protocols() {
    for protocol in ["classic", "consumer"] {
        for partitions in [2, 6] {
            let group = format!("deploy-{protocol}-{partitions}");
            let service = Service::new(&group, &format!("group.protocol={protocol}"), partitions).await;
            let pause = service.scale(3).await;
            assert!(pause <= Duration::from_secs(5), "{group}: {pause:?}");
        }
    }
}

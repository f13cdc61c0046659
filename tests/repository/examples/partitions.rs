//! Tests replicas of `examples/partitions.rs` on a controlled clock. A drill runs them on RabbitMQ.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use windlass::clock::ControlledClock;
use windlass::memory::MemoryBroker;
use windlass::{Context, HandlerError};

#[path = "../../../examples/partitions.rs"]
#[allow(dead_code)]
mod example;

use example::{Entry, PARTITIONS};

const ACCOUNTS: u32 = 2 * PARTITIONS;

#[derive(Default)]
struct Books {
    sequences: BTreeMap<u32, Vec<u64>>,
    /// The replica that has last handled each partition.
    owners: BTreeMap<String, usize>,
}

impl Books {
    fn shares(&self) -> Vec<usize> {
        let replicas = BTreeSet::from_iter(self.owners.values());
        replicas.iter().map(|replica| self.owners.values().filter(|owner| owner == replica).count()).collect()
    }
}

fn start(memory: &MemoryBroker, books: &Arc<Mutex<Books>>, replica: usize) -> CancellationToken {
    let books = Arc::clone(books);
    let book = move |entry: Entry, context: Context| {
        let mut books = books.lock().unwrap();
        books.owners.insert(context.queue().to_owned(), replica);
        let fails = entry.sequence % 7 == 3 && context.attempt() == 1;
        if !fails {
            books.sequences.entry(entry.account).or_default().push(entry.sequence);
        }
        std::future::ready(if fails { Err(HandlerError::failed("the first attempt fails")) } else { Ok(()) })
    };
    let stop = CancellationToken::new();
    let stopped = stop.clone().cancelled_owned();
    let broker = memory.broker();
    tokio::spawn(async move { example::serve(&broker, book, stopped).await.unwrap() });
    stop
}

#[tokio::test]
async fn replicas_share_the_partitions_equally_and_keep_the_order_of_each_account() {
    let clock = ControlledClock::new();
    let memory = MemoryBroker::with_clock(clock.clone()).like("rabbitmq").unwrap();
    let publisher = memory.broker();
    example::create_partitions(&publisher).await.unwrap();
    let books = Arc::<Mutex<Books>>::default();
    let mut replicas = Vec::new();
    let mut sequences = 0..;
    for (stops_oldest, starts, shares) in [(false, 1, &[12][..]), (false, 2, &[4, 4, 4]), (true, 0, &[6, 6])]
    {
        if stops_oldest {
            CancellationToken::cancel(&replicas[0]);
        }
        for _ in 0..starts {
            replicas.push(start(&memory, &books, replicas.len()));
        }
        for sequence in sequences.by_ref().take(30) {
            for account in 0..ACCOUNTS {
                example::publish(&publisher, &Entry { account, sequence }).await.unwrap();
            }
            clock.advance(Duration::from_secs(1)).await;
        }
        assert_eq!(books.lock().unwrap().shares(), shares);
    }
    clock.advance(Duration::from_secs(10)).await;
    for account in 0..ACCOUNTS {
        assert_eq!(books.lock().unwrap().sequences[&account], Vec::from_iter(0..90));
    }
}

//! Sources and drivers of other crates that panic.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures::future::BoxFuture;
use windlass::clock::Clock;
use windlass::codec::Raw;
use windlass::consumer::ShutdownReport;
use windlass::engine::{Action, Driver, Engine, Fetch, SourceFacts};
use windlass::source::{Capabilities, Delivery, Health, Nack, Prefetch, Receipt};
use windlass::{ConsumerHandle, Context, HandlerError, Message, MessageSource, QueueConsumer, Result};

use crate::bench::{Bench, bench, secs};
use crate::support::{Logs, drive, log_to};

/// A source or a driver that panics in the method with this name.
struct Panicking<I>(I, &'static str);

impl<I> Panicking<I> {
    fn inner(&self, method: &str) -> &I {
        assert_ne!(method, self.1, "simulated");
        &self.0
    }
}

impl MessageSource for Panicking<Arc<dyn MessageSource>> {
    fn queue_name(&self) -> &str {
        self.0.queue_name()
    }

    fn system(&self) -> &'static str {
        self.0.system()
    }

    fn capabilities(&self) -> Capabilities {
        self.0.capabilities()
    }

    fn health(&self) -> Health {
        self.0.health()
    }

    fn clock(&self) -> Arc<dyn Clock> {
        self.0.clock()
    }

    fn set_prefetch(&self, limits: Prefetch) -> bool {
        // Only a raised `max_concurrent` asks for more.
        self.inner(if limits.messages > 2_001 { "set_prefetch" } else { "" }).set_prefetch(limits)
    }

    fn receive(&self) -> BoxFuture<'_, Result<Delivery>> {
        self.inner("receive").receive()
    }

    fn ack(&self, receipt: Receipt) -> BoxFuture<'static, Result<()>> {
        let (acked, method) = (self.inner("ack").ack(receipt), self.1);
        Box::pin(async move {
            tokio::task::yield_now().await;
            assert_ne!(method, "the future of ack", "simulated");
            acked.await
        })
    }

    fn nack(&self, receipt: Receipt, nack: Nack) -> BoxFuture<'static, Result<()>> {
        self.0.nack(receipt, nack)
    }

    fn extend(&self, receipt: &Receipt) -> BoxFuture<'static, Result<()>> {
        self.0.extend(receipt)
    }

    fn release(&self) -> BoxFuture<'_, Result<()>> {
        self.inner("release").release()
    }

    fn close(&self) -> BoxFuture<'_, Result<()>> {
        self.inner("close").close()
    }
}

/// Its `facts` panics only right after a fetch, so that the panic hits a task of the engine.
struct PanickingDriver<D> {
    driver: Panicking<D>,
    has_fetched: AtomicBool,
}

impl<D: Driver> Driver for PanickingDriver<D> {
    type Token = D::Token;

    fn queue_name(&self) -> &str {
        self.driver.0.queue_name()
    }

    fn facts(&self) -> SourceFacts {
        if self.has_fetched.swap(false, Ordering::SeqCst) {
            self.driver.inner("facts");
        }
        SourceFacts::new("panicking", Capabilities::new())
    }

    async fn fetch(&self, request: Fetch) -> Result<Vec<(Message, D::Token)>> {
        self.has_fetched.store(true, Ordering::SeqCst);
        self.driver.0.fetch(request).await
    }

    async fn settle(&self, batch: &[(D::Token, Action)]) -> Result<Vec<Result<()>>> {
        self.driver.0.settle(batch).await
    }

    fn wait(&self) -> impl Future<Output = ()> + Send {
        self.driver.inner("wait").wait()
    }
}

fn start(source: impl MessageSource) -> ConsumerHandle {
    let succeed = async |_: Bytes, _: Context| Ok::<_, HandlerError>(());
    QueueConsumer::with_codec(Arc::new(source), Raw, succeed).start().unwrap()
}

fn on_driver(bench: &Bench, method: &'static str) -> ConsumerHandle {
    let driver = Panicking(bench.queue.driver(), method);
    start(Engine::new(
        PanickingDriver { driver, has_fetched: AtomicBool::new(false) },
        Arc::new(bench.clock.clone()),
    ))
}

/// Waits until the consumer ends by itself, and checks that its report and the log name the panic.
async fn expect_end(bench: &Bench, consumer: ConsumerHandle, logs: &Logs) {
    let ShutdownReport { error, .. } = drive(&bench.clock, async move { consumer.wait().await }).await;
    assert!(
        error.unwrap().to_string().contains("simulated") && logs.count("simulated") > 0,
        "{}",
        logs.text()
    );
}

#[tokio::test]
async fn a_panic_while_the_source_closes_releases_or_changes_ends_in_a_report() {
    for method in ["close", "release", "set_prefetch"] {
        let (bench, logs) = (bench(1), Logs::default());
        let _guard = log_to(logs.clone());
        let consumer = start(Panicking(bench.queue.source(), method));
        bench.clock.until_idle().await;
        let handle = consumer.clone();
        let _task = tokio::spawn(async move {
            match method {
                "close" => drop(handle.stop().await),
                "release" => handle.pause().await,
                _ => handle.set_max_concurrent(2).unwrap(),
            }
        });
        expect_end(&bench, consumer, &logs).await;
    }
}

#[tokio::test]
async fn a_panic_in_a_settlement_fails_only_that_settlement() {
    for method in ["ack", "the future of ack"] {
        let bench = bench(3);
        let consumer = start(Panicking(bench.queue.source(), method));
        bench.clock.advance(secs(1)).await;
        assert_eq!(consumer.stats().not_settled, 3, "{method}");
    }
}

#[tokio::test]
async fn a_worker_that_panics_again_and_again_pauses_in_between() {
    let (bench, logs) = (bench(1), Logs::default());
    let _guard = log_to(logs.clone());
    let _consumer = start(Panicking(bench.queue.source(), "receive"));
    bench.clock.advance(secs(3)).await;
    assert_eq!(logs.count("a worker panicked"), 4);
}

#[tokio::test]
async fn a_driver_that_panics_while_it_waits_is_polled() {
    let (bench, logs) = (bench(0), Logs::default());
    let _guard = log_to(logs.clone());
    let _consumer = on_driver(&bench, "wait");
    bench.clock.advance(secs(2)).await;
    bench.publish(0, 1);
    bench.clock.advance(secs(1)).await;
    assert_eq!((bench.queue.acked(), logs.count("polling instead")), (1, 1), "{}", logs.text());
}

#[tokio::test]
async fn a_task_of_the_source_that_dies_ends_the_consumer() {
    let (bench, logs) = (bench(0), Logs::default());
    let _guard = log_to(logs.clone());
    expect_end(&bench, on_driver(&bench, "facts"), &logs).await;
}

#[test]
fn a_consumer_whose_runtime_has_ended_has_a_report() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let bench = bench(0);
    let consumer = runtime().block_on(async { start(Panicking(bench.queue.source(), "none")) });
    let report = runtime().block_on(drive(&bench.clock, async move { consumer.stop().await }));
    assert!(report.error.unwrap().to_string().contains("its tokio runtime shut down"));
}

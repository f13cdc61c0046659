//! A loop that ends its program with `break`, or with `?` at a bad message, and closes nothing.

use futures::TryStreamExt;
use futures::future::BoxFuture;
use tokio::runtime::Builder;
use tokio::task::spawn_blocking;
use windlass::consumer::RetryPolicy;
use windlass::error::BoxError;
use windlass::{Broker, HandlerError, Message};

use super::logs::{Logs, log_to};
use super::wait::{bounded, is_empty, until};

const GOOD: usize = 10;

/// The place in which the program runs its loop.
#[derive(Clone, Copy, PartialEq)]
enum Place {
    Main,
    Task,
}

/// The ids that the loops have received, in order.
type Received = tokio::sync::watch::Sender<Vec<String>>;

fn count_good(received: &Received) -> usize {
    received.borrow().iter().filter(|id| *id != "bad").count()
}

async fn consume(url: String, queue: &str, received: Received) -> Result<(), BoxError> {
    let broker = windlass::open(&url).await?;
    let mut deliveries = broker.source(queue).await?.deliveries();
    while let Some(delivery) = bounded("a message arrives", deliveries.try_next()).await? {
        let message = delivery.message();
        assert_eq!(message.headers().get("tenant"), Some(&"acme".into()));
        assert_eq!(message.headers().get("windlass-last-error"), None);
        // Before RabbitMQ 4.3, a quorum queue counts each requeue.
        assert!(message.unsettled_deliveries() == 0 || url.starts_with("amqp:"), "an exit counts as a crash");
        received.send_modify(|ids| ids.push(message.id().to_owned()));
        message.id().parse::<usize>()?;
        delivery.ack().await?;
        let has_failed_twice = received.borrow().len() >= GOOD + 2;
        if count_good(&received) == GOOD && has_failed_twice {
            break;
        }
    }
    Ok(())
}

/// Runs a program on its own runtime, which ends with it, as that of `#[tokio::main]` does.
async fn run_main<T: Send + 'static>(place: Place, logs: &Logs, main: BoxFuture<'static, T>) -> T {
    let logs = logs.clone();
    let program = spawn_blocking(move || {
        let _guard = log_to(logs);
        let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        match place {
            Place::Main => runtime.block_on(main),
            Place::Task => runtime.block_on(runtime.spawn(main)).unwrap(),
        }
    });
    program.await.unwrap()
}

async fn run(url: &str, queue: &'static str, place: Place, received: &Received, logs: &Logs) {
    let consuming = Box::pin(consume(url.to_owned(), queue, received.clone()));
    if let Err(error) = run_main(place, logs, consuming).await {
        assert!(error.is::<std::num::ParseIntError>(), "{error}");
    }
}

async fn fill(broker: &Broker, queue: &str) {
    broker.create_queue(queue).await.unwrap();
    for id in ["bad".to_owned()].into_iter().chain((0..GOOD).map(|number| number.to_string())) {
        broker.publish(queue, Message::new("{}").with_id(id).with_header("tenant", "acme")).await.unwrap();
    }
}

/// Checks that the good messages are handled within five starts, and that a warning names the bad one.
pub async fn check_gets_past(url: &str) {
    let broker = windlass::open(url).await.unwrap();
    for (queue, place) in [("exit_of_main", Place::Main), ("exit_of_task", Place::Task)] {
        fill(&broker, queue).await;
        let received = Received::default();
        let logs = Logs::default();
        for _ in 0..5 {
            if count_good(&received) < GOOD {
                run(url, queue, place, &received, &logs).await;
            }
        }
        assert_eq!(count_good(&received), GOOD, "{queue}: {:?}", received.borrow());
        // Only the thread of `main` logs to this test.
        assert!(place == Place::Task || logs.count(r#"id="bad" delay="#) > 0, "{}", logs.text());
    }
}

/// Checks that no message overtakes the bad one, and that a warning names it.
pub async fn check_keeps_order(url: &str, queue: &'static str) {
    fill(&windlass::open(url).await.unwrap(), queue).await;
    let received = Received::default();
    let logs = Logs::default();
    for _ in 0..3 {
        run(url, queue, Place::Main, &received, &logs).await;
    }
    assert_eq!(*received.borrow(), ["bad"; 3]);
    assert!(logs.count(r#"id="bad""#) >= 2, "{}", logs.text());
}

/// The loop of the README, which ends after `count` messages. Returns their numbers.
async fn settle_some(url: String, queue: &str, count: usize) -> Vec<usize> {
    let broker = windlass::open(&url).await.unwrap();
    let (policy, mut numbers) = (RetryPolicy::default(), Vec::new());
    let mut deliveries = broker.source(queue).await.unwrap().deliveries();
    while let Some(delivery) = bounded("a message arrives", deliveries.try_next()).await.unwrap() {
        numbers.push(delivery.message().id().parse().unwrap());
        delivery.settle(Ok::<_, HandlerError>(()), &policy).await.unwrap();
        if numbers.len() == count {
            break;
        }
    }
    numbers
}

/// Checks that programs which end right after a `settle` handle each message once.
pub async fn check_break_repeats_nothing(url: &str) {
    const EACH: usize = 100;
    let (broker, queue) = (windlass::open(url).await.unwrap(), "breaks");
    broker.create_queue(queue).await.unwrap();
    let messages = (0..3 * EACH).map(|number| Message::new("{}").with_id(number.to_string()));
    broker.publish_all(queue, messages).try_collect::<()>().await.unwrap();
    let mut numbers = Vec::new();
    for place in [Place::Main, Place::Task, Place::Main] {
        numbers.extend(
            run_main(place, &Logs::default(), Box::pin(settle_some(url.to_owned(), queue, EACH))).await,
        );
    }
    numbers.sort_unstable();
    assert_eq!(numbers, Vec::from_iter(0..3 * EACH));
    until("all messages are acked", || is_empty(&broker, queue)).await;
}

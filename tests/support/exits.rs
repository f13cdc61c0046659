//! A loop that ends its program with `?` at a bad message, and closes nothing.

use futures::TryStreamExt;
use tokio::runtime::Builder;
use tokio::task::spawn_blocking;
use windlass::error::BoxError;
use windlass::{Broker, Message};

use super::logs::{Logs, log_to};
use super::wait::bounded;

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

/// Runs the program on its own runtime, which ends with it, as that of `#[tokio::main]` does.
async fn run(url: &str, queue: &'static str, place: Place, received: &Received, logs: &Logs) {
    let consuming = Box::pin(consume(url.to_owned(), queue, received.clone()));
    let logs = logs.clone();
    let program = spawn_blocking(move || {
        let _guard = log_to(logs);
        let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        match place {
            Place::Main => runtime.block_on(consuming),
            Place::Task => runtime.block_on(runtime.spawn(consuming)).unwrap(),
        }
    });
    if let Err(error) = program.await.unwrap() {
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

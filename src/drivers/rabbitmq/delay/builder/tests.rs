//! Tests the builder with a broker that only records its commands.

use std::future::{pending, ready};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;

use super::{
    Commands, DelayPath, DelayPathBuilder, Error, ErrorKind, Group, Locking, Object, Result, Sender, Via,
};
use crate::broker::topology::QueueSpec;
use crate::drivers::rabbitmq::restore::lock::Attempt;

/// Records the names of the declared queues, and the uses of the lock.
#[derive(Default)]
struct Broker {
    calls: Mutex<Vec<String>>,
    look_up_error: Option<ErrorKind>,
    queue_error: Option<ErrorKind>,
    hangs: bool,
}

fn fail(kind: Option<ErrorKind>) -> Result<()> {
    kind.map_or(Ok(()), |kind| Err(Error::new(kind, "test")))
}

impl Locking for &Broker {
    async fn try_lock(&mut self, _: Via, _: &QueueSpec) -> Result<Attempt> {
        self.calls.lock().push("lock".into());
        if self.hangs { pending().await } else { Ok(Attempt::Acquired) }
    }

    async fn release_lock(&mut self) {}
}

impl Commands for &Broker {
    async fn catch_up(&mut self) -> Result<()> {
        Ok(())
    }

    async fn look_up(&mut self) -> Result<()> {
        fail(self.look_up_error)
    }

    async fn has_exchange(&mut self, _: &str) -> Result<bool> {
        Ok(false)
    }

    async fn declare(&mut self, _: Via, objects: &[Object]) -> Result<()> {
        tokio::task::yield_now().await;
        for object in objects {
            match object {
                Object::Queue(queue) => {
                    self.calls.lock().push(queue.name.clone());
                    fail(self.queue_error)?;
                }
                Object::Exchange(exchange) => assert!(!exchange.auto_delete, "{exchange}"),
                Object::Binding(_) => {}
            }
        }
        Ok(())
    }

    async fn delete_exchange(&mut self, _: &str) -> Result<()> {
        Ok(())
    }

    async fn end(&mut self) {
        self.calls.lock().push("end".into());
    }
}

fn path(seconds: u64) -> DelayPath<'static> {
    DelayPath::new("q", Duration::from_secs(seconds), Group::Usual)
}

async fn send(builder: &DelayPathBuilder, path: &DelayPath<'_>, broker: &Broker) -> Result<()> {
    builder.send(path, Sender::Source, broker, || ready(Ok(()))).await
}

#[tokio::test]
async fn messages_share_their_declarations_and_keep_their_order() {
    let (broker, builder, published) =
        (Broker::default(), DelayPathBuilder::default(), Mutex::new(Vec::new()));
    let send = async |seconds| {
        let publish = || async {
            published.lock().push(seconds);
            Ok(())
        };
        builder.send(&path(seconds), Sender::Source, &broker, publish).await.unwrap();
    };
    join_all([33, 33, 32, 1].map(send)).await;
    assert_eq!(*broker.calls.lock(), ["lock", "q.wait.v2.32s", "q.wait.v2.1s", "end"]);
    assert_eq!(*published.lock(), [33, 33, 32, 1]);
}

#[tokio::test]
async fn a_returned_message_declares_its_path_once_more() {
    let (broker, builder, path) = (Broker::default(), DelayPathBuilder::default(), path(1));
    send(&builder, &path, &broker).await.unwrap();
    let returned = || Err(Error::new(ErrorKind::Unroutable, "publish"));

    let is_deleted = AtomicBool::new(true);
    let publish = || ready(if is_deleted.swap(false, Ordering::Relaxed) { returned() } else { Ok(()) });
    builder.send(&path, Sender::Source, &broker, publish).await.unwrap();
    assert_eq!(broker.calls.lock().iter().filter(|name| *name == "q.wait.v2.1s").count(), 2);

    let error = builder.send(&path, Sender::Source, &broker, || ready(returned())).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unroutable);
}

#[tokio::test]
async fn a_queue_that_was_deleted_after_its_last_delay_gets_no_further_wait_queue() {
    let builder = DelayPathBuilder::default();
    send(&builder, &path(1), &Broker::default()).await.unwrap();

    let broker = Broker { look_up_error: Some(ErrorKind::NotFound), ..Broker::default() };
    assert_eq!(send(&builder, &path(2), &broker).await.unwrap_err().kind(), ErrorKind::Unroutable);
    assert_eq!(*broker.calls.lock(), ["end", "end"]);
}

#[tokio::test]
async fn a_refusal_stands_only_for_its_own_part() {
    let builder = DelayPathBuilder::default();
    send(&builder, &path(1), &Broker::default()).await.unwrap();

    let broker = Broker { queue_error: Some(ErrorKind::Refused), ..Broker::default() };
    for (seconds, is_sent) in [(2, false), (2, false), (1, true)] {
        assert_eq!(send(&builder, &path(seconds), &broker).await.is_ok(), is_sent);
    }
    assert_eq!(*broker.calls.lock(), ["lock", "q.wait.v2.2s", "end"]);
    send(&builder, &path(4), &Broker::default()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_retry_waits_in_the_process_while_the_broker_is_slow_or_fails_to_start_its_wait_queue() {
    let slow = Broker { hangs: true, ..Broker::default() };
    for broker in [slow, Broker { queue_error: Some(ErrorKind::Disconnected), ..Broker::default() }] {
        let error = send(&DelayPathBuilder::default(), &path(1), &broker).await.unwrap_err();
        assert!(error.kind() == ErrorKind::Refused && error.is_transient(), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_wait_queue_that_the_broker_has_failed_to_start_is_created_without_a_further_message() {
    let builder = DelayPathBuilder::default();
    send(&builder, &path(4), &Broker::default()).await.unwrap();
    let failing = Broker { queue_error: Some(ErrorKind::Disconnected), ..Broker::default() };
    send(&builder, &path(1), &failing).await.unwrap_err();

    for broker in [failing, Broker::default()] {
        broker.calls.lock().clear();
        for unfinished in builder.next_unfinished().await {
            builder.finish(&unfinished, &broker).await;
        }
        assert_eq!(*broker.calls.lock(), ["lock", "q.wait.v2.1s", "end"]);
    }
    assert!(builder.unfinished.lock().is_empty());
}

#[tokio::test]
async fn a_temporary_wait_queue_needs_no_lock() {
    let (broker, path) =
        (Broker::default(), DelayPath::new("q", Duration::from_secs(33), Group::Temporary(2)));
    send(&DelayPathBuilder::default(), &path, &broker).await.unwrap();
    assert_eq!(*broker.calls.lock(), ["q.wait.v2-2.33s", "end"]);
}

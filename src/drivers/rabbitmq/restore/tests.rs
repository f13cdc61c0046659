//! Tests the restorer with a simulated broker, for the calls of `create_queue`, `bind` and `claim`.

#[cfg(feature = "rabbitmq")]
mod topologies;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt, ready};
use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;

use super::object::Node;
use super::{Declared, Object, Protocol, Registration, Requests, Restorer, Via};
use crate::broker::topology::{BindingSpec, ExchangeSpec, QueueSpec};
use crate::clock::{Clock, SystemClock};
use crate::drivers::shared::connecting::dialer::Dialer;
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::error::{Error, ErrorKind, Result};
use crate::network::url::Address;

const ROUND_TRIP: Duration = Duration::from_millis(20);

/// The time that the broker needs for each declaration.
const WRITE: Duration = Duration::from_millis(3);

#[derive(Default)]
struct Server {
    objects: Mutex<Vec<Object>>,
    /// Makes the next declaration of a missing exchange succeed without an effect, as one does during a deletion.
    is_deleting: AtomicBool,
}

impl Server {
    fn has(&self, object: &Object) -> bool {
        self.objects.lock().contains(object)
    }

    fn find(&self, node: Node<'_>) -> Option<Object> {
        self.objects.lock().iter().find(|object| !object.is_binding() && object.node() == node).cloned()
    }

    /// Deletes an exchange with its bindings.
    fn delete_exchange(&self, name: &str) {
        self.objects.lock().retain(|object| match object {
            Object::Binding(binding) if binding.source == name => false,
            _ => object.node() != Node::Exchange(name),
        });
    }

    fn declare(&self, object: &Object) -> Declared {
        let error = |kind| Error::new(kind, "restore").with_message(format!("{object} is refused"));
        match object {
            Object::Binding(binding) if self.find(Node::Exchange(&binding.source)).is_none() => {
                Declared::Failed(error(ErrorKind::NotFound))
            }
            _ if self.has(object) => Declared::Done,
            Object::Exchange(_) if self.is_deleting.swap(false, Ordering::Relaxed) => Declared::Done,
            Object::Exchange(_) if self.find(object.node()).is_some() => {
                Declared::OtherType(error(ErrorKind::Refused))
            }
            _ => {
                self.objects.lock().push(object.clone());
                Declared::Done
            }
        }
    }
}

impl Protocol for Server {
    fn reconnect(&self) -> BoxFuture<'_, Result<()>> {
        ready(Ok(())).boxed()
    }

    fn requests(&self) -> Box<dyn Requests + '_> {
        Box::new(self)
    }
}

impl Requests for &Server {
    fn restore<'a>(&'a mut self, _: Via, objects: &'a [Object]) -> BoxFuture<'a, Result<Vec<Declared>>> {
        Box::pin(async move {
            SystemClock.sleep(ROUND_TRIP).await;
            let mut replies = Vec::new();
            for object in objects {
                SystemClock.sleep(WRITE).await;
                if !matches!(replies.push_mut(self.declare(object)), Declared::Done) {
                    break;
                }
            }
            Ok(replies)
        })
    }

    fn lacks_queues<'a>(&'a mut self, _: Via, names: &'a [String]) -> BoxFuture<'a, Result<Vec<bool>>> {
        let found = names.iter().take_while(|name| self.find(Node::Queue(name)).is_some()).count();
        let replies = (0..names.len().min(found + 1)).map(|place| place == found).collect();
        SystemClock.sleep(ROUND_TRIP).map(|()| Ok(replies)).boxed()
    }

    fn lacks_exchange<'a>(&'a mut self, _: Via, name: &'a str) -> BoxFuture<'a, Result<bool>> {
        ready(Ok(self.find(Node::Exchange(name)).is_none())).boxed()
    }
}

fn queue(name: &str) -> Object {
    Object::Queue(QueueSpec::quorum(name))
}

fn exchange(name: &str) -> Object {
    Object::Exchange(ExchangeSpec::topic(name))
}

fn binding(queue: &str) -> Object {
    Object::Binding(BindingSpec::queue(queue, "events", "#"))
}

/// A process whose broker is empty.
struct Process {
    server: Arc<Server>,
    restorer: Arc<Restorer>,
    _task: AbortOnDropHandle<()>,
}

impl Process {
    fn new(owns_exchange: bool) -> Self {
        let (server, dialer) = (Arc::<Server>::default(), Dialer::new(&Endpoint::default(), |_, _| {}));
        let restorer = Arc::new(Restorer::new(Arc::clone(&server) as _, dialer, |_| {}));
        restorer.with_record(|record| record.calls.add_exchange("events", owns_exchange));
        Self { _task: AbortOnDropHandle::new(tokio::spawn(Arc::clone(&restorer).run())), server, restorer }
    }

    /// Notes `create_queue`, `bind` and `source`.
    fn open(&self, queue: &str) -> Registration {
        self.restorer.with_record(|record| {
            record.calls.add_queue(queue, Some(QueueSpec::quorum(queue)));
            record.calls.add_binding(queue, "events", "#");
        });
        self.restorer.register(queue).unwrap()
    }

    fn cut(&self) {
        let watch = self.restorer.dialer.connected("test", &Address { name: "localhost".into(), port: 5672 });
        watch.lose(Error::new(ErrorKind::Disconnected, "connection"));
    }

    /// Loses a connection, and gives the task time for a small topology.
    async fn lose_connection(&self) {
        self.cut();
        SystemClock.sleep(Duration::from_secs(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_process_restores_only_the_missing_queues_of_open_sources() {
    let process = Process::new(true);
    let _sources = [process.open("lost"), process.open("kept")];
    drop(process.open("closed"));
    process.server.objects.lock().extend([queue("kept"), exchange("events")]);
    process.lose_connection().await;
    assert!(process.server.has(&queue("lost")) && process.server.has(&binding("lost")));
    assert!(!process.server.has(&binding("kept")) && !process.server.has(&queue("closed")));
}

#[tokio::test(start_paused = true)]
async fn a_queue_that_is_deleted_on_a_working_connection_stays_away_until_the_next_loss() {
    let process = Process::new(true);
    let _source = process.open("orders");
    process.restorer.prepare_queue("orders").await.unwrap();
    assert!(!process.server.has(&queue("orders")));
    process.lose_connection().await;
    assert!(process.server.has(&queue("orders")));
}

#[tokio::test(start_paused = true)]
async fn a_binding_is_reported_until_the_owner_has_declared_its_exchange() {
    let process = Process::new(false);
    let _source = process.open("orders");
    process.lose_connection().await;
    assert_eq!(process.restorer.check_bindings("orders").unwrap_err().kind(), ErrorKind::NotFound);
    assert!(!process.server.has(&exchange("events")));

    process.server.objects.lock().push(exchange("events"));
    SystemClock.sleep(Duration::from_secs(4)).await;
    assert!(process.server.has(&binding("orders")));
    process.restorer.check_bindings("orders").unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_wildcard_is_reported_while_its_exchange_has_another_type_and_bound_again_afterwards() {
    let process = Process::new(true);
    let _source = process.open("orders");
    process.server.objects.lock().push(Object::Exchange(ExchangeSpec::direct("events")));
    process.lose_connection().await;
    let error = process.restorer.check_bindings("orders").unwrap_err();
    assert_eq!(error.message(), Some(r#"exchange "events" is refused"#));

    process.server.delete_exchange("events");
    SystemClock.sleep(Duration::from_secs(4)).await;
    assert!(process.server.has(&exchange("events")) && process.server.has(&binding("orders")));
    process.restorer.check_bindings("orders").unwrap();
}

#[tokio::test(start_paused = true)]
async fn closing_a_deleted_claim_keeps_the_queue_that_has_taken_its_name() {
    let process = Process::new(true);
    process.restorer.add_claim("orders");
    process.restorer.forget_queue("orders").await;
    let _source = process.open("orders");
    process.restorer.release("orders");
    process.lose_connection().await;
    assert!(process.server.has(&queue("orders")) && process.server.has(&binding("orders")));
}

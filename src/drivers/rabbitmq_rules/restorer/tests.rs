use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt, ready};
use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;

use super::{Declared, Object, Protocol, Registration, Requests, Restorer, Via};
use crate::clock::{Clock, SystemClock};
use crate::drivers::connecting::dialer::Dialer;
use crate::drivers::connecting::endpoint::Endpoint;
use crate::error::{Error, ErrorKind, Result};
use crate::network::url::Address;
use crate::topology::{BindingSpec, ExchangeSpec, QueueSpec};

/// The objects on a broker.
#[derive(Default)]
struct Server(Mutex<Vec<Object>>);

impl Server {
    fn has(&self, object: &Object) -> bool {
        self.0.lock().contains(object)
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
    fn restore<'a>(&'a mut self, _: Via, object: &'a Object) -> BoxFuture<'a, Result<Declared>> {
        let declared = match object {
            Object::Binding(binding) if !self.has(&exchange(&binding.source)) => {
                Declared::Failed(Error::new(ErrorKind::NotFound, "restore"))
            }
            _ => {
                self.0.lock().push(object.clone());
                Declared::Done
            }
        };
        ready(Ok(declared)).boxed()
    }

    fn lacks_queue<'a>(&'a mut self, _: Via, name: &'a str) -> BoxFuture<'a, Result<bool>> {
        ready(Ok(!self.has(&queue(name)))).boxed()
    }

    fn lacks_exchange<'a>(&'a mut self, _: Via, name: &'a str) -> BoxFuture<'a, Result<bool>> {
        ready(Ok(!self.has(&exchange(name)))).boxed()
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

    async fn lose_connection(&self) {
        let watch = self.restorer.dialer.connected("test", &Address { name: "localhost".into(), port: 5672 });
        watch.lose(Error::new(ErrorKind::Disconnected, "connection"));
        SystemClock.sleep(Duration::from_secs(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_process_restores_only_the_missing_queues_of_open_sources() {
    let process = Process::new(true);
    let _sources = [process.open("lost"), process.open("kept")];
    drop(process.open("closed"));
    process.server.0.lock().extend([queue("kept"), exchange("events")]);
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

    process.server.0.lock().push(exchange("events"));
    SystemClock.sleep(Duration::from_secs(3)).await;
    assert!(process.server.has(&binding("orders")));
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

//! RabbitMQ over AMQP 1.0, and fe2o3-amqp.

use std::ops::Range;

use fe2o3_amqp::connection::ConnectionHandle;
use fe2o3_amqp::link::CreditMode;
use fe2o3_amqp::link::delivery::DeliveryInfo;
use fe2o3_amqp::session::SessionHandle;
use fe2o3_amqp::types::messaging::{Data, Header, Message};
use fe2o3_amqp::{Connection, Receiver, Sender, Session};
use futures::future::LocalBoxFuture;
use tokio::net::TcpStream;
use tokio::sync::{Mutex, OnceCell};

use super::{Driver, Plain, rabbitmq};
use crate::support::rabbit::QueueType;
use crate::tally::Tally;
use crate::traffic::{Traffic, body};

pub(super) const DRIVER: Driver = Driver {
    name: "amqp10",
    start: Some(|_| Box::pin(rabbitmq::start("amqp10", QueueType::Quorum))),
    connect: Some(|address, queue| Box::pin(connect(address.port, queue))),
    ..rabbitmq::QUORUM
};

struct Queue {
    _connection: ConnectionHandle<()>,
    session: Mutex<SessionHandle<()>>,
    sender: OnceCell<Mutex<Sender>>,
    address: String,
}

async fn connect(port: u16, queue: String) -> Box<dyn Plain> {
    // The client would leave Nagle's algorithm on.
    let socket = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    socket.set_nodelay(true).unwrap();
    let builder = Connection::builder().container_id("bench").sasl_profile(("guest", "guest"));
    let mut connection = Box::pin(builder.open_with_stream(socket)).await.unwrap();
    let session = Session::begin(&mut connection).await.unwrap().into();
    Box::new(Queue {
        _connection: connection,
        session,
        sender: OnceCell::new(),
        address: format!("/queues/{queue}"),
    })
}

impl Queue {
    async fn attach_sender(&self) -> Mutex<Sender> {
        let mut session = self.session.lock().await;
        Sender::attach(&mut session, "sender", self.address.as_str()).await.unwrap().into()
    }
}

impl Plain for Queue {
    fn publish(&self, numbers: Range<usize>) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move {
            let sender = self.sender.get_or_init(|| Box::pin(self.attach_sender())).await;
            let header = Header { durable: true, ..Header::default() };
            let message = Message::builder().header(header).data(body(numbers.start)).build();
            let outcome = sender.lock().await.send_batchable(message).await.unwrap();
            assert!(outcome.await.unwrap().is_accepted());
        })
    }

    /// Accepts 250 messages at once.
    fn drain(&self, _: Traffic, tally: &'static Tally) -> LocalBoxFuture<'_, ()> {
        Box::pin(async {
            let builder = Receiver::builder().name("receiver").source(self.address.as_str());
            let builder = builder.credit_mode(CreditMode::Auto(1_000));
            let mut receiver = builder.attach(&mut *self.session.lock().await).await.unwrap();
            let mut deliveries: Vec<DeliveryInfo> = Vec::new();
            while tally.missing() > 0 {
                let delivery = receiver.recv::<Data>().await.unwrap();
                tally.add(&delivery.body().0);
                deliveries.push(delivery.into());
                if tally.missing().is_multiple_of(250) {
                    receiver.accept_all(std::mem::take(&mut deliveries)).await.unwrap();
                }
            }
        })
    }
}

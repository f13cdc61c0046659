use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use fe2o3_amqp::connection::ConnectionHandle;
use fe2o3_amqp::link::delivery::DeliveryFut;
use fe2o3_amqp::link::{SendError, Sender};
use fe2o3_amqp::types::messaging::{Data, Message as Amqp, Outcome, Target};
use fe2o3_amqp::{Connection, Session};
use tokio::task::unconstrained;
use tokio_util::task::AbortOnDropHandle;

use super::message::write;
use super::server::{IDLE_LIMIT, Server, lost};
use super::{ANSWER_LIMIT, address};
use crate::clock::{SystemClock, within};
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;

/// If there are this many connections, the unused ones are closed.
const MAX_LINKS: usize = 100;

type Confirmation = DeliveryFut<Result<Outcome, SendError>>;

/// The link to a queue, if it is open.
type Slot = tokio::sync::Mutex<Option<Link>>;

/// A link for messages to one queue, on its own connection.
struct Link {
    sender: Sender,
    /// Drops the link when its session ends, because confirmations fail only then.
    _ending: AbortOnDropHandle<()>,
    _connection: ConnectionHandle<()>,
}

impl Link {
    async fn open(server: &Server, slot: &Arc<Slot>) -> Result<Self> {
        let host_name = server.host_name();
        let client = Connection::builder()
            .container_id("windlass")
            .hostname(host_name.as_str())
            .sasl_profile(server.login.clone())
            .idle_time_out(IDLE_LIMIT.as_millis() as u32);
        let opened = client.open_with_stream(server.dial().await?).await;
        let mut connection = opened.map_err(|error| server.classify(error))?;
        let mut session = Session::begin(&mut connection).await.map_err(lost)?;
        // Each message names its queue.
        let sender = Sender::builder().name("windlass").target(Target::default());
        let sender = sender.attach(&mut session).await.map_err(lost)?;
        let slot = Arc::downgrade(slot);
        let ending = tokio::spawn(async move {
            let _ = session.on_end().await;
            if let Some(slot) = slot.upgrade() {
                *slot.lock().await = None;
            }
        });
        Ok(Self { sender, _ending: AbortOnDropHandle::new(ending), _connection: connection })
    }
}

/// Publishes messages and waits for their confirmation.
///
/// Each queue has its own connection. The broker handles the messages of a session one after the other, and waits up to
/// 65 s for a queue that has lost most of its nodes.
#[derive(Default)]
pub(super) struct Publisher(Mutex<HashMap<String, Arc<Slot>>>);

impl Publisher {
    /// Publishes a message, and returns when the broker has confirmed it. See
    /// [`Broker::publish`](crate::Broker::publish) for the errors.
    pub(super) async fn publish(&self, server: &Server, queue: &str, message: &Message) -> Result<()> {
        let fail = |kind| Error::new(kind, "publish").with_context("queue", queue);
        let message = write(message, address(queue))?;
        let slot = self.slot(queue);
        let sent = within(&SystemClock, ANSWER_LIMIT, send(&slot, server, message)).await;
        let confirmation = sent.unwrap_or_else(|| {
            let text = "not sent in time; the broker does not answer, or accepts no messages";
            Err(fail(ErrorKind::Disconnected).with_message(text))
        })?;
        match within(&SystemClock, ANSWER_LIMIT, confirmation).await {
            Some(Ok(Outcome::Accepted(_))) => Ok(()),
            Some(Ok(Outcome::Released(_))) => Err(fail(ErrorKind::Unroutable)),
            Some(Ok(_)) => Err(fail(ErrorKind::Refused).with_message("the queue accepts no messages")),
            Some(Err(error)) => Err(fail(ErrorKind::Unconfirmed).with_source(error)),
            None => Err(fail(ErrorKind::Unconfirmed).with_message("the broker did not answer in time")),
        }
    }

    fn slot(&self, queue: &str) -> Arc<Slot> {
        let mut slots = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if slots.len() >= MAX_LINKS && !slots.contains_key(queue) {
            slots.retain(|_, slot| Arc::strong_count(slot) > 1);
        }
        Arc::clone(slots.entry(queue.to_owned()).or_default())
    }

    /// Disconnects.
    pub(super) async fn close(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }
}

async fn send(slot: &Arc<Slot>, server: &Server, message: Amqp<Data>) -> Result<Confirmation> {
    let mut link = slot.lock().await;
    let open = match &mut *link {
        Some(open) => open,
        // This future is large.
        none => none.insert(Box::pin(Link::open(server, slot)).await?),
    };
    // A large message has several frames. `unconstrained` lets nothing interrupt them, because a caller that drops
    // this future in between would break the link for all others.
    match unconstrained(open.sender.send_batchable(message)).await {
        Ok(confirmation) => Ok(confirmation),
        Err(SendError::MessageSizeExceeded(error)) => {
            Err(Error::new(ErrorKind::Refused, "publish").with_source(error).with_transient(false))
        }
        Err(error) => {
            *link = None;
            Err(lost(error))
        }
    }
}

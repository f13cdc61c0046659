//! Assigns returned messages to their publishes.
//!
//! If no queue takes a mandatory message, the broker sends it back with `basic.return`, and then confirms it. The
//! return has no sequence number, and lapin attaches it to the next confirmation of its channel, which can belong to an
//! earlier publish. A lost message would then be reported as stored.
//!
//! So one task polls all publishes of a channel, takes the returned messages out of their confirmations, and matches
//! each by its routing key and its message id.

use std::future::poll_fn;
use std::io;
use std::task::{Context, Poll};

use futures::FutureExt;
use futures::future::BoxFuture;
use lapin::Confirmation;
use lapin::message::BasicReturnMessage;
use lapin::types::ShortString;
use tokio::sync::{mpsc, oneshot};
use tokio_util::task::AbortOnDropHandle;

type Outcome = lapin::Result<Confirmation>;

/// A task that runs all publishes of one channel.
pub(super) struct Returns {
    publishes: mpsc::Sender<Publish>,
    _task: AbortOnDropHandle<()>,
}

struct Publish {
    key: ShortString,
    id: Option<ShortString>,
    sending: BoxFuture<'static, Outcome>,
    reply: oneshot::Sender<Outcome>,
}

impl Returns {
    pub(super) fn new(capacity: usize) -> Self {
        let (publishes, mut incoming) = mpsc::channel(capacity);
        let (mut open, mut returned) = (Vec::new(), Vec::new());
        let run = poll_fn(move |context| {
            while let Poll::Ready(Some(publish)) = incoming.poll_recv(context) {
                open.push(publish);
            }
            send_outcomes(take_confirmed(&mut open, context), &mut returned);
            Poll::Pending
        });
        Self { publishes, _task: AbortOnDropHandle::new(tokio::spawn(run)) }
    }

    /// Runs `sending`. Its confirmation has a returned message only if that has this key and this id.
    pub(super) async fn confirm(
        &self,
        key: ShortString,
        id: Option<ShortString>,
        sending: BoxFuture<'static, Outcome>,
    ) -> Outcome {
        let (reply, outcome) = oneshot::channel();
        let stopped = || io::Error::other("the publishing task was stopped");
        self.publishes.send(Publish { key, id, sending, reply }).await.map_err(|_| stopped())?;
        outcome.await.map_err(|_| stopped())?
    }
}

/// Takes the confirmed publishes out of `open`. Polls until a round finds nothing, because confirmations arrive
/// meanwhile. Otherwise, the result could have a publish, and lack the earlier confirmation that carries its returned
/// message.
fn take_confirmed(open: &mut Vec<Publish>, context: &mut Context<'_>) -> Vec<(Publish, Outcome)> {
    let mut confirmed = Vec::new();
    loop {
        let before = confirmed.len();
        for mut publish in std::mem::take(open) {
            match publish.sending.poll_unpin(context) {
                Poll::Ready(outcome) => confirmed.push((publish, outcome)),
                Poll::Pending => open.push(publish),
            }
        }
        if confirmed.len() == before {
            return confirmed;
        }
    }
}

/// Replies to publishes. `returned` keeps the messages whose own confirmation is still to come.
fn send_outcomes(mut confirmed: Vec<(Publish, Outcome)>, returned: &mut Vec<BasicReturnMessage>) {
    for (_, outcome) in &mut confirmed {
        if let Ok(Confirmation::Ack(message) | Confirmation::Nack(message)) = outcome {
            returned.extend(message.take());
        }
    }
    for (Publish { key, id, reply, .. }, mut outcome) in confirmed {
        let own = returned
            .iter()
            .position(|message| message.routing_key == key && *message.properties.message_id() == id);
        if let (Ok(Confirmation::Ack(message)), Some(index)) = (&mut outcome, own) {
            *message = Some(returned.swap_remove(index));
        }
        let _ = reply.send(outcome); // fails only while the runtime ends
    }
}

//! Passes each reply to the call that waits for it. A "call" is one `Broker::request`, and its reply is the message with
//! its correlation id.

use std::collections::HashMap;
use std::sync::{Arc, Once};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::error::{Error, ErrorKind};
use crate::message::Message;

const LOG: &str = "windlass::broker";

/// The waiting calls, by their correlation ids. `T` describes a call, for [`fail`](Self::fail).
pub(in crate::drivers) struct Calls<T = ()> {
    waiting: Mutex<HashMap<String, (T, oneshot::Sender<Message>)>>,
    id_warning: Once,
}

/// The place of one call. Dropping it makes a later reply unknown.
pub(in crate::drivers) struct Call<T = ()> {
    calls: Arc<Calls<T>>,
    id: String,
}

impl<T> Calls<T> {
    pub(in crate::drivers) fn new() -> Arc<Self> {
        Arc::new(Self { waiting: Mutex::default(), id_warning: Once::new() })
    }

    /// Adds the call of a request that is about to be sent.
    pub(in crate::drivers) fn add(
        self: &Arc<Self>,
        request: &Message,
        about: T,
        caller: oneshot::Sender<Message>,
    ) -> Call<T> {
        let id = request.call_id().to_owned();
        self.waiting.lock().insert(id.clone(), (about, caller));
        Call { calls: Arc::clone(self), id }
    }

    /// Ends the call of a reply. Drops a reply for which no call waits.
    pub(in crate::drivers) fn answer(&self, reply: Message) {
        let Some(id) = reply.correlation_id() else {
            return self.id_warning.call_once(|| {
                tracing::warn!(
                    target: LOG,
                    "a reply has no correlation id, so its call will time out; make the worker copy the id of the \
                     request; further such replies are not logged"
                );
            });
        };
        let call = self.waiting.lock().remove(id);
        if call.is_none_or(|(_, caller)| caller.send(reply).is_err()) {
            tracing::debug!(target: LOG, "dropped a reply that is late, repeated or for another call");
        }
    }

    /// Ends the calls that have lost their connection. Their callers return [`lost`].
    pub(in crate::drivers) fn fail(&self, is_lost: impl Fn(&T) -> bool) {
        self.waiting.lock().retain(|_, (about, _)| !is_lost(about));
    }
}

impl<T> Drop for Call<T> {
    fn drop(&mut self) {
        self.calls.waiting.lock().remove(&self.id);
    }
}

pub(in crate::drivers) fn lost() -> Error {
    Error::new(ErrorKind::Unconfirmed, "request").with_message(
        "the connection was lost before the reply arrived; the request may still be handled, so repeat it only if \
         that is safe",
    )
}

#[test]
fn a_call_that_gives_up_leaves_nothing_behind() {
    let calls = Calls::new();
    let call = calls.add(&Message::new("").into_request(), (), oneshot::channel().0);
    assert_eq!(calls.waiting.lock().len(), 1);
    drop(call);
    assert!(calls.waiting.lock().is_empty());
}

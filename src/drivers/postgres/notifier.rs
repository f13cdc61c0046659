//! Notifies the consumers of all processes about new messages.
//!
//! Commits with a `NOTIFY` wait for each other, and for the disk. So the notification is a separate transaction,
//! which writes nothing.

use std::collections::BTreeSet;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio_postgres::types::Type;
use tokio_util::task::AbortOnDropHandle;

use super::connection::CLOSE_TIMEOUT;
use super::session::{Profile, Session, TIMEOUT};
use crate::clock::{Clock, SystemClock, within};
use crate::error::{Chain, Error, ErrorKind, Escaped};

const NOTIFY: &str = "SELECT pg_notify('windlass', unnest($1))";

/// The shortest time between two notifications. Those of a burst are merged meanwhile.
const GAP: Duration = Duration::from_millis(2);

#[derive(Default)]
pub(super) struct Notifier {
    shared: Arc<Shared>,
    task: Mutex<Option<AbortOnDropHandle<()>>>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    /// The queues to announce, and the connection on which their messages were sent.
    due: Option<(Arc<Session>, BTreeSet<String>)>,
    /// True after `close`, or after the server has forbidden notifications.
    has_ended: bool,
}

impl Notifier {
    /// Sends a notification for each queue soon. It follows all transactions that `session` has sent so far.
    pub(super) fn announce(&self, session: &Arc<Session>, queues: &BTreeSet<&str>) {
        {
            let mut state = self.shared.lock();
            if queues.is_empty() || state.has_ended {
                return;
            }
            let mut due = state.due.take().map(|(_, due)| due).unwrap_or_default();
            due.extend(queues.iter().map(|queue| (*queue).to_owned()));
            state.due = Some((Arc::clone(session), due));
        }
        self.shared.changed.notify_one();
        let mut task = self.task.lock();
        // A task also ends with its runtime.
        if task.as_ref().is_none_or(AbortOnDropHandle::is_finished) {
            *task = Some(AbortOnDropHandle::new(tokio::spawn(Arc::clone(&self.shared).run())));
        }
    }

    /// Sends the last notifications.
    pub(super) async fn close(&self) {
        self.shared.lock().has_ended = true;
        self.shared.changed.notify_one();
        let task = self.task.lock().take();
        if let Some(task) = task {
            within(&SystemClock, CLOSE_TIMEOUT, task).await;
        }
        self.shared.lock().due = None;
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    async fn run(self: Arc<Self>) {
        loop {
            let (due, has_ended) = {
                let mut state = self.lock();
                (take(&mut state.due), state.has_ended)
            };
            match due {
                Some((session, queues)) => join(self.send(session, queues), SystemClock.sleep(GAP)).await.0,
                None if has_ended => return,
                None => self.changed.notified().await,
            }
        }
    }

    /// After a failure, consumers find the messages at their next poll.
    async fn send(&self, session: Arc<Session>, queues: BTreeSet<String>) {
        let (queues, profile) = (Vec::from_iter(queues), Profile::bare(TIMEOUT));
        let values = [(&queues as _, Type::TEXT_ARRAY)];
        let sent = session.run_frequent("notify", &profile, NOTIFY, &values);
        let sent = within(&SystemClock, profile.timeout, Box::pin(sent)).await;
        let Err(error) = sent.unwrap_or_else(|| Err(Error::new(ErrorKind::Timeout, "notify"))) else {
            return;
        };
        let is_final = match error.kind() {
            ErrorKind::NotFound | ErrorKind::Unsupported => true,
            kind => kind == ErrorKind::Refused && !error.is_transient(),
        };
        let error = Chain(&error);
        if is_final {
            self.lock().has_ended = true;
            tracing::warn!(
                target: "windlass::postgres", error = %Escaped(&error),
                "new messages may be delivered slightly later, because the server refused `pg_notify`; \
                 consumers in other processes will poll instead, and no messages are lost"
            );
        } else {
            tracing::debug!(target: "windlass::postgres", error = %Escaped(&error), "could not notify consumers");
        }
    }
}

//! Sends publishes that wait together in one request, for brokers where each request is expensive.
//!
//! The timeouts and the errors are those of a [`Window`](super::window::Window), which drivers use that pipeline
//! single messages.
//!
//! A publish adds its message to the backlog, and waits. One task takes the batches that are due, sends them through the
//! driver's `BatchSink`, and replies to the callers. A caller enforces its own timeout while its message is in the
//! backlog, and the task does so from then on. A "link" is the sink's connection. A "group" is a set of messages that
//! must keep their order, such as a message group of an SQS FIFO queue.

mod backlog;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::mem::take;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, join};
use futures::{FutureExt, StreamExt, stream};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinSet;

use self::backlog::{Backlog, Batch, Ticket};
pub(crate) use self::backlog::{Item, Limits};
use super::outage::{Outage, is_outage};
use super::outcome::{after_sending, is_unknown, not_answered, until};
use crate::clock::{Clock, SystemClock};
use crate::error::{Error, ErrorKind, Result};

/// The destination of batches.
pub(crate) trait BatchSink: Send + Sync + 'static {
    /// A message in the form in which it is sent.
    type Item: Item;
    type Link: Send + Sync;

    const LIMITS: Limits;

    /// Connects within a timeout, unless the connection is open. Must send no message. It is called again during an
    /// outage.
    fn connect(&self) -> impl Future<Output = Result<Self::Link>> + Send;

    /// Sends messages in their order, and returns a result for each.
    ///
    /// The errors `Disconnected`, `Timeout` and `Other` become `Unconfirmed`, unless they are
    /// [unsent](Self::is_unsent). All others must mean that the message, or the whole batch, was not stored.
    fn send(
        &self,
        link: &Self::Link,
        items: &[Self::Item],
    ) -> impl Future<Output = Result<Vec<Result<()>>>> + Send;

    /// Returns true if a request has failed before it had a connection, for a broker that connects while it sends.
    fn is_unsent(error: &Error) -> bool {
        let _ = error;
        false
    }

    /// Returns true if only some of these messages may have caused the refusal of their batch.
    fn may_concern_some(error: &Error, items: &[Self::Item]) -> bool;

    /// Gives up a link that has not answered in time.
    fn abandon(&self, link: &Self::Link) {
        let _ = link;
    }
}

type Reply = oneshot::Sender<Result<()>>;

/// The callers of a batch that still wait, each with the end of its timeout. They belong to its last messages.
type Callers = VecDeque<(Reply, Instant)>;

/// Publishes messages in batches. A task sends them while there are any, so that no caller depends on another one.
pub(crate) struct Batcher<O: BatchSink> {
    shared: Arc<Shared<O>>,
    tasks: Mutex<JoinSet<()>>,
}

struct Shared<O: BatchSink> {
    sink: O,
    backlog: Mutex<Backlog<O::Item, Reply>>,
    outage: Outage,
    /// Wakes the task.
    changed: Notify,
}

impl<O: BatchSink> Batcher<O> {
    /// Creates a batcher. `limit` is the timeout of each message.
    pub(crate) fn new(sink: O, limit: Duration) -> Self {
        let backlog = Mutex::new(Backlog::new(O::LIMITS, limit, SystemClock.now()));
        let shared = Shared { sink, backlog, outage: Outage::default(), changed: Notify::new() };
        Self { shared: Arc::new(shared), tasks: Mutex::default() }
    }

    /// Publishes a message. The first poll decides its place in the order. Dropping the future withdraws the message,
    /// unless it was sent.
    pub(crate) async fn publish(&self, item: O::Item) -> Result<()> {
        let (shared, (reply, mut result)) = (&*self.shared, oneshot::channel());
        let started = SystemClock.now();
        let (ticket, needs_task, may_send) = {
            let mut backlog = shared.lock();
            (backlog.push(item, reply, SystemClock.now()), backlog.start(), backlog.may_send())
        };
        let _waiting = Waiting { shared, ticket };
        if needs_task {
            self.start();
        } else if may_send {
            shared.changed.notify_one();
        }
        let result = loop {
            // Once the message is sent, the task keeps its timeout.
            let Some(end) = shared.lock().end_of(ticket) else { break result.await };
            if end <= SystemClock.now() && shared.withdraw(ticket) {
                return Err(shared.outage.timed_out(started));
            }
            if let Some(result) = until(end, &mut result).await {
                break result;
            }
        };
        result.unwrap_or_else(|_| Err(after_sending(stopped())))
    }

    /// Returns true if no message waits or is in flight.
    #[cfg_attr(not(feature = "sqs"), allow(dead_code))]
    pub(crate) fn is_idle(&self) -> bool {
        !self.shared.lock().has_task()
    }

    /// Starts the task. Its first poll happens here, so that a lone message leaves at once.
    fn start(&self) {
        let mut task = Box::pin(Running { shared: Arc::clone(&self.shared), has_ended: false }.run());
        if (&mut task).now_or_never().is_none() {
            let mut tasks = self.tasks.lock();
            while tasks.try_join_next().is_some() {}
            tasks.spawn(task);
        }
    }
}

impl<O: BatchSink> Shared<O> {
    fn lock(&self) -> MutexGuard<'_, Backlog<O::Item, Reply>> {
        self.backlog.lock()
    }

    fn withdraw(&self, ticket: Ticket) -> bool {
        let was_waiting = self.lock().withdraw(ticket);
        if was_waiting {
            self.changed.notify_one();
        }
        was_waiting
    }

    /// Waits until a batch is due. Returns `None` when no message waits or is in flight.
    async fn next_batch(&self) -> Option<(O::Link, Batch<O::Item, Reply>)> {
        let mut failures = 0;
        loop {
            let (may_send, later) = {
                let mut backlog = self.lock();
                if backlog.stop_if_idle() {
                    return None;
                }
                (backlog.may_send(), backlog.next_ticket())
            };
            if may_send {
                match self.sink.connect().await {
                    Ok(link) => {
                        if let Some(batch) = self.lock().take(SystemClock.now()) {
                            return Some((link, batch));
                        }
                    }
                    Err(error) => {
                        if let Err(error) = self.outage.pause_after(error, &mut failures).await {
                            // For later messages, the cause may be gone.
                            let refused = self.lock().remove_before(later);
                            fail(refused, &error);
                        }
                        continue;
                    }
                }
            }
            self.changed.notified().await;
        }
    }

    /// Sends a batch, and replies to each caller within its timeout.
    async fn send(&self, mut link: O::Link, Batch { mut items, callers, sent_at }: Batch<O::Item, Reply>) {
        let (mut callers, mut withdrawn) = (Callers::from(callers), Vec::new());
        let results = loop {
            let results = self.exchange(&link, &items, &mut callers).await;
            let Some(cause) = Self::outage_of(&results) else { break results };
            // The batch stays in flight meanwhile, so that no later message of its groups can overtake it.
            let reconnected = self.reconnect(cause, &mut callers, sent_at).await;
            withdrawn.extend(take_withdrawn(&mut items, &mut callers));
            match reconnected {
                Ok(new) if !items.is_empty() => link = new,
                Ok(_) => break Vec::new(),
                Err(error) => {
                    fail(callers.drain(..).map(|(reply, _)| reply), &error);
                    break Vec::new();
                }
            }
        };
        // Callers time out from the front, so the first `late` results have no caller left.
        let late = items.len() - callers.len();
        items.append(&mut withdrawn);
        self.lock().finish(&items, results.iter().any(Result::is_ok), sent_at, SystemClock.now());
        self.changed.notify_one();
        let for_caller = |error| if O::is_unsent(&error) { error } else { after_sending(error) };
        for ((reply, _), result) in callers.into_iter().zip(results.into_iter().skip(late)) {
            // The caller may have left.
            let _ = reply.send(result.map_err(for_caller));
        }
    }

    /// Sends messages once. Returns a result for each, or none if all callers have timed out.
    async fn exchange(&self, link: &O::Link, items: &[O::Item], callers: &mut Callers) -> Vec<Result<()>> {
        let late = |is_last| {
            // Before the last reply, so that the next message gets another link.
            if is_last {
                self.sink.abandon(link);
            }
            not_answered()
        };
        within_limits(callers, self.send_apart(link, items), late).await.unwrap_or_default()
    }

    /// Returns the error if an outage has kept every message of a batch from being sent.
    fn outage_of(results: &[Result<()>]) -> Option<Error> {
        let is_held_up =
            |result: &Result<()>| result.as_ref().is_err_and(|error| O::is_unsent(error) && is_outage(error));
        results.first().filter(|_| results.iter().all(is_held_up))?.clone().err()
    }

    /// Waits for the end of the outage that a batch has met, within the timeouts of its callers.
    async fn reconnect(&self, cause: Error, callers: &mut Callers, sent_at: Instant) -> Result<O::Link> {
        let connecting = pin!(async {
            self.outage.pause_after(cause, &mut 0).await?;
            self.outage.wait_out(|| self.sink.connect()).await
        });
        let timed_out = || self.outage.timed_out(sent_at);
        within_limits(callers, connecting, |_| timed_out()).await.unwrap_or_else(|| Err(timed_out()))
    }

    /// Sends messages, and returns one result for each. Halves a refused batch until each bad message is alone.
    fn send_apart<'a>(&'a self, link: &'a O::Link, items: &'a [O::Item]) -> BoxFuture<'a, Vec<Result<()>>> {
        Box::pin(async move {
            match self.sink.send(link, items).await {
                Ok(results) if results.len() == items.len() => results,
                Ok(_) => {
                    let text = "the driver returned the wrong number of results, so the message may or may \
                                not have been stored";
                    vec![Err(Error::new(ErrorKind::Other, "publish").with_message(text)); items.len()]
                }
                Err(error)
                    if items.len() > 1 && !is_unknown(&error) && O::may_concern_some(&error, items) =>
                {
                    let (first, second) = items.split_at(items.len() / 2);
                    let (first, second) = (self.send_apart(link, first), self.send_apart(link, second));
                    // Concurrent halves could reorder a group.
                    let has_order = items.iter().any(|item| item.group().is_some());
                    let halves =
                        if has_order { (first.await, second.await) } else { join(first, second).await };
                    [halves.0, halves.1].concat()
                }
                Err(error) => vec![Err(error); items.len()],
            }
        })
    }
}

/// Runs `work` while any caller has time left. Fails each of the others with `late`, which gets true for the last one.
async fn within_limits<F: Future + Unpin>(
    callers: &mut Callers,
    mut work: F,
    late: impl Fn(bool) -> Error,
) -> Option<F::Output> {
    loop {
        let end = callers.front()?.1;
        if let Some(output) = until(end, &mut work).await {
            return Some(output);
        }
        let error = late(callers.len() == 1);
        fail(callers.pop_front().map(|(reply, _)| reply), &error);
    }
}

/// Removes and returns the messages whose callers have timed out or left.
fn take_withdrawn<I>(items: &mut Vec<I>, callers: &mut Callers) -> Vec<I> {
    let mut withdrawn = Vec::from_iter(items.drain(..items.len() - callers.len()));
    for (item, caller) in take(items).into_iter().zip(take(callers)) {
        if caller.0.is_closed() {
            withdrawn.push(item);
        } else {
            items.push(item);
            callers.push_back(caller);
        }
    }
    withdrawn
}

/// Replies with an error to the callers that have not left.
fn fail(replies: impl IntoIterator<Item = Reply>, error: &Error) {
    for reply in replies {
        let _ = reply.send(Err(error.clone()));
    }
}

fn stopped() -> Error {
    Error::new(ErrorKind::Disconnected, "publish").with_message(
        "the task that publishes messages has panicked, or its tokio runtime has shut down; open the \
            broker again",
    )
}

/// A caller whose message may be in the backlog.
struct Waiting<'a, O: BatchSink> {
    shared: &'a Shared<O>,
    ticket: Ticket,
}

impl<O: BatchSink> Drop for Waiting<'_, O> {
    fn drop(&mut self) {
        self.shared.withdraw(self.ticket);
    }
}

/// The task of a batcher. If its runtime ends, the next publish starts another one.
struct Running<O: BatchSink> {
    shared: Arc<Shared<O>>,
    has_ended: bool,
}

impl<O: BatchSink> Running<O> {
    async fn run(mut self) {
        let shared = &*self.shared;
        let batches = stream::unfold((), |()| shared.next_batch().map(|batch| Some((batch?, ()))));
        batches.for_each_concurrent(None, |(link, batch)| shared.send(link, batch)).await;
        self.has_ended = true;
    }
}

impl<O: BatchSink> Drop for Running<O> {
    fn drop(&mut self) {
        if !self.has_ended {
            let waiting = self.shared.lock().reset();
            fail(waiting, &stopped());
        }
    }
}

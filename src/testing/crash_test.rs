//! Finds out if your service survives duplicates and crashes.
//!
//! A message can arrive twice, and a process can die between any two effects of a handler. [`CrashTest`] runs your service on
//! the [memory broker](crate::memory) many times, with such faults, and checks your assertion after each run.
//!
//! It needs the feature `crash-test`, which belongs in your `[dev-dependencies]`. Only [`point`] exists without it.
//!
//! ```
//! # #[cfg(feature = "json")]
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() {
//! use std::sync::Arc;
//! use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
//! use windlass::crash_test::{CrashTest, point};
//! use windlass::{Broker, ConsumerHandle, Context, HandlerError, QueueConsumer};
//!
//! /// A fake of the payment provider.
//! #[derive(Clone, Default)]
//! struct Bank(Arc<AtomicU64>);
//!
//! impl Bank {
//!     async fn charge(self, cents: u64) -> Result<(), HandlerError> {
//!         point("before the charge").await;
//!         self.0.fetch_add(cents, SeqCst);
//!         point("after the charge").await;
//!         Ok(())
//!     }
//! }
//!
//! async fn serve(broker: Broker, bank: Bank) -> windlass::Result<ConsumerHandle> {
//!     let charge = move |cents: u64, _: Context| bank.clone().charge(cents);
//!     QueueConsumer::new(broker.source("payments").await?, charge).start()
//! }
//!
//! let failure = CrashTest::new(async || Bank::default(), serve)
//!     .publish("payments", "250")
//!     .try_check(async |bank, _| assert_eq!(bank.0.load(SeqCst), 250)) // in your tests: `check`
//!     .await
//!     .unwrap_err();
//! assert_eq!(failure.faults(), [r#"A duplicate of message 1 of "payments" arrives after its ack."#]);
//! # }
//! # #[cfg(not(feature = "json"))]
//! # fn main() {}
//! ```
//!
//! # Faults
//!
//! The first run has no faults, and shows where the service waits. Then each possible fault happens alone, in a separate run.
//! Finally, each [seed](CrashTest::seeds) combines up to four faults, and chooses the order in which concurrent calls continue.
//!
//! | fault | in the test | in production |
//! |---|---|---|
//! | duplicate | A copy of a message arrives after its ack. | A publisher repeats a request. |
//! | lost ack | The message arrives again a moment later, as its next attempt. | The connection is lost. |
//! | crash | The service ends at one of its waits, or before a settlement, and starts again. | The process is killed. |
//! | concurrent duplicate | A second instance handles a copy at the same time. | The service has replicas. |
//! | end of a lease | A call stands still at a wait while a second instance handles its message. Then it continues. | A process is slow, or cut off. |
//! | another order | A message arrives after the others. | A retry, or several publishers. |
//! | two messages at once | A second instance handles another message: during a wait of a call, or step by step beside it. | The service has replicas. |
//! | duplicate in a batch | A copy arrives right behind its message, or after its ack together with new messages. | A publisher repeats a request. |
//! | late duplicate | A copy arrives 30 minutes after the ack. | A backlog, or an outage. |
//! | used attempt | The first call for a message is attempt 2. | SQS and NATS count each delivery. |
//! | shutdown | The [token](crate::Context::cancellation) of a call is cancelled during a wait. | A handler outlasts the drain of a deployment. |
//! | failed publish | A publish returns an error, before or after its message is stored. | The broker is away, or its reply is lost. |
//! | slow call | A wait takes 30 minutes, so the timeouts on the clock of the broker end. In further runs, a second instance then handles another message. | A database is slow, and a lock expires. |
//! | cut-off call | Like the end of a lease, but after 30 minutes, and the token is cancelled. | A process loses its network. |
//!
//! If your service may forget a message sooner than that, or must remember it for longer, set
//! [`longest_delay`](CrashTest::longest_delay).
//!
//! The test assumes that two instances of your service can run at once, as during a deployment. It calls the start function again
//! for the second one. So a handler that reads, changes and writes fails even with `max_concurrent(1)`, unless you add
//! [`single_instance`](CrashTest::single_instance).
//!
//! With [`ordered_by`](crate::QueueConsumer::ordered_by), no message arrives before an earlier one of its key, and two instances
//! meet only with different keys, or with the same message. In production, that needs a
//! [broker that keeps this order](crate::guide::reference::ordering#within-one-process). A duplicate or a retry can still arrive after a later message.
//!
//! If a fault ends the start function with an error, as at a failed ack, the service starts again. It also does so after a failed
//! publish outside of a consumer, which may have ended a task.
//!
//! A run also fails if it dead-letters a message, or leaves one unhandled. A failure is reduced to the fewest faults that cause it.
//! Its last line is a command that repeats it.
//!
//! # Crashes
//!
//! Each instance has its own tokio runtime. A crash ends the runtimes of all instances, with every task that the service has
//! spawned. Nothing is drained or settled. Only the state from the setup function survives, so keep there only what survives in
//! production, such as a database. A `static` survives, too, although a real crash would reset it.
//!
//! Destructors still run, which lets a transaction roll back. They cannot reach the broker. Threads cannot be stopped, so a crash
//! waits for the functions in `spawn_blocking`, and threads of your own continue.
//!
//! A future can be stopped only where it waits. The test crashes the service at:
//!
//! - each [`point`], in any task;
//! - the end of every other wait of a handler, as for a database, a lock or a sleep;
//! - both sides of each publish;
//! - the moment before each settlement.
//!
//! Most fakes never wait, so let them await a [`point`] before and after each effect. If the service has no wait at all, the test
//! fails.
//!
//! For a loop over a [stream](crate::deliveries), a call lasts from the arrival of a message to its settlement. Run the loop in the
//! start function. In a spawned task, the test sees only its points and publishes.
//!
//! # Time
//!
//! The delays of retries, and sleeps on the clock of the [broker](crate::Broker::clock) or the [context](crate::Context::clock),
//! take no real time. The timers of tokio do.
//!
//! A run ends when the queues of the service are empty, and no message has moved for 5 s on the clock of the broker. The
//! service then ends as in a crash. If a background task needs longer, or uses real I/O, set
//! [`until`](CrashTest::until).
//!
//! # Real databases
//!
//! A real database needs no points. Empty its tables in the setup function. Connect in the start function if you can, because a
//! crash then closes the connection, as in production. A pool in the state works, too, if it replaces closed connections: those
//! that an instance has opened end with it.
//!
//! With fakes, a seed repeats a run exactly, unless the service makes random choices, as an unbiased `tokio::select!` does. With
//! real I/O, it repeats the faults and the waits at which they happen. The timing of the database can differ:
//!
//! - A call that gets no reply for 25 ms is taken to wait for a lock, and the others continue. So a slow reply can change the
//!   order of concurrent calls.
//! - A reply that is there at once causes no wait, as can happen with `spawn_blocking`. Later waits then have other numbers. A
//!   [`point`] after such a call makes sure that the service crashes there.
//!
//! # Limits
//!
//! - All instances share one thread. A call that blocks it while it waits for another call fails the run, and
//!   `block_in_place` panics.
//! - Sources from `subscribe` and `claim` get no messages from the test, and no faults of the broker.
//! - Your fakes and your database never fail by themselves. Test their errors separately.
//! - A duplicate has the id of its original. If your publishers repeat a request with a new id, publish both messages.
//! - Each message meets the four nearest others on a second instance.
//! - A failed publish or a timeout causes a retry. So they spare a service that retries even without a fault, and a queue with
//!   [`keep_order`](CrashTest::keep_order).

// `search` chooses a `plan` of faults for each run, `run` sets it up and checks it, and `world` drives the service and
// injects the faults. The `trace` records what has happened.
mod faulty;
mod panics;
mod plan;
mod random;
mod run;
mod search;
mod trace;
mod world;

use std::any::Any;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::LocalBoxFuture;

pub use run::Queues;
pub use search::{FailedRun, Report};

use self::panics::catch_quietly;
use self::run::Assertion;
use crate::broker::Broker;
use crate::error::{BoxError, Chain};
use crate::message::Message;

/// The parts that the simulation of windlass shares with the crash test. They are no public API, and can change in any release.
#[doc(hidden)]
pub mod __private {
    pub use super::faulty::{Faulty, Injector};
    pub use super::random::Random;
}

const SEEDS_VARIABLE: &str = "WINDLASS_CRASH_SEEDS";
const REPLAY_VARIABLE: &str = "WINDLASS_CRASH_REPLAY";

/// Marks a place at which a [`CrashTest`] can crash the service, or let another call run. `label` names it in a failure.
///
/// Await it before and after each effect of a fake. Outside of a service under test, it returns at once, so it can also stay in
/// production code. Without the feature `crash-test`, it is empty. Cancel safe.
///
/// ```
/// use std::sync::Mutex;
/// use windlass::crash_test::point;
///
/// async fn send(sent: &Mutex<Vec<String>>, mail: String) {
///     point("before the mail").await;
///     sent.lock().unwrap().push(mail);
///     point("after the mail").await;
/// }
/// ```
pub async fn point(label: &str) {
    world::wait_at_point(label).await;
}

/// The value that an assertion returns: `()`, or a `Result` whose error fails the run.
pub trait Verdict: sealed::Verdict {}

impl<V: sealed::Verdict> Verdict for V {}

mod sealed {
    use crate::error::{BoxError, Chain};

    #[allow(unnameable_types)]
    #[diagnostic::on_unimplemented(
        message = "an assertion must return `()` or `Result<(), E>`, and not `{Self}`"
    )]
    pub trait Verdict {
        fn into_result(self) -> Result<(), String>;
    }

    impl Verdict for () {
        fn into_result(self) -> Result<(), String> {
            Ok(())
        }
    }

    impl<E: Into<BoxError>> Verdict for Result<(), E> {
        fn into_result(self) -> Result<(), String> {
            self.map_err(|error| Chain(&*error.into()).to_string())
        }
    }
}

/// Runs a service with duplicates and crashes, and checks its final state. The [module](self) has an example.
///
/// `S` is a handle to the state that survives a crash, such as an `Arc` of fakes or the URL of a database.
#[must_use = "a crash test does nothing until `check` is awaited"]
pub struct CrashTest<S> {
    setup: Box<dyn Fn() -> LocalBoxFuture<'static, S>>,
    start: Arc<dyn Fn(Broker, S) -> Starting + Send + Sync>,
    until: Option<Arc<dyn Fn(S) -> Condition + Send + Sync>>,
    options: Options,
}

impl<S: Clone + Send + 'static> CrashTest<S> {
    /// Creates a test.
    ///
    /// `setup` returns fresh state for each run. `start` starts the service with a broker and a clone of that state, and is
    /// called again after each crash. It can return any value that keeps the service alive, such as a
    /// [`ConsumerHandle`](crate::ConsumerHandle) or [`Consumers`](crate::Consumers). It can also run the service, and never return.
    pub fn new<H: 'static, E: Into<BoxError>>(
        setup: impl AsyncFn() -> S + 'static,
        start: impl AsyncFn(Broker, S) -> Result<H, E> + Send + Sync + 'static,
    ) -> Self {
        let (setup, start) = (Arc::new(setup), Arc::new(start));
        let setup = move || {
            let setup = Arc::clone(&setup);
            async move { setup().await }.boxed_local()
        };
        let start = move |broker, state| {
            let start = Arc::clone(&start);
            let starting = async move {
                let service =
                    start(broker, state).await.map_err(|error| Chain(&*error.into()).to_string())?;
                Ok(Box::new(service) as Box<dyn Any>)
            };
            catch_quietly(starting).map(|result| result?).boxed_local()
        };
        Self { setup: Box::new(setup), start: Arc::new(start), until: None, options: Options::default() }
    }

    /// Adds a message that is in its queue at the start of each run, and creates that queue.
    ///
    /// The number of runs grows with the number of messages, and two or three find most bugs. A failure counts the messages of
    /// each queue from 1.
    pub fn publish(mut self, queue: impl Into<String>, message: impl Into<Message>) -> Self {
        self.options.messages.push((queue.into(), message.into()));
        self
    }

    /// Creates an empty queue for each run, such as one to which the service publishes.
    pub fn queue(mut self, name: impl Into<String>) -> Self {
        self.options.queues.push(name.into());
        self
    }

    /// Creates a [keyed queue](crate::guide::ordering#keyed-queues) for each run. A service that calls `create_keyed_queue` does not
    /// need this.
    ///
    /// With a limit of 1, no message overtakes an earlier one of its key. A message can still be repeated, and a frozen
    /// instance can still finish its call late.
    pub fn keyed_queue(mut self, name: impl Into<String>, max_per_key: usize) -> Self {
        self.options.keyed.push((name.into(), max_per_key.max(1).try_into().unwrap_or(u32::MAX)));
        self
    }

    /// Sets the number of runs with random faults. Default: 100. The environment variable `WINDLASS_CRASH_SEEDS` overrides it.
    ///
    /// Even with 0, each fault happens alone.
    pub fn seeds(mut self, count: u64) -> Self {
        self.options.seeds = count;
        self
    }

    /// Repeats only the run of a [`FailedRun`], after the run without faults. The environment variable `WINDLASS_CRASH_REPLAY`
    /// overrides it.
    ///
    /// The text counts messages and waits, so it can mean another run after a change of the service or of windlass.
    pub fn replay(mut self, text: impl Into<String>) -> Self {
        self.options.replay = Some(text.into());
        self
    }

    /// Sets the limit of real time for the service in each run, and for each setup and assertion. Default: 10 s.
    pub fn timeout(mut self, limit: Duration) -> Self {
        self.options.timeout = limit;
        self
    }

    /// Sets how late a duplicate can arrive, and how long a call can stand still. Default: 30 minutes, which take no real time.
    ///
    /// Keys and locks that expire earlier do not protect the service.
    pub fn longest_delay(mut self, delay: Duration) -> Self {
        self.options.longest_delay = delay;
        self
    }

    /// Lets a run with dead letters reach the assertion, which finds them in [`Queues::dead_letters`].
    pub fn allow_dead_letters(mut self) -> Self {
        self.options.allows_dead_letters = true;
        self
    }

    /// Never runs two instances at once. Use it only if something enforces that in production, such as a lock.
    pub fn single_instance(mut self) -> Self {
        self.options.has_second_instance = false;
        self
    }

    /// Never lets a message of this queue arrive before an earlier one, as for a loop over a stream that relies on their order.
    ///
    /// A consumer with [`ordered_by`](crate::QueueConsumer::ordered_by) does not need it.
    pub fn keep_order(mut self, queue: impl Into<String>) -> Self {
        self.options.serial.insert(queue.into());
        self
    }

    /// Ends each run when the queues of the service are empty and `condition` returns true, such as when an outbox is empty.
    ///
    /// The service keeps running while the condition is checked again and again.
    pub fn until(mut self, condition: impl AsyncFn(S) -> bool + Send + Sync + 'static) -> Self {
        let condition = Arc::new(condition);
        self.until = Some(Arc::new(move |state| {
            let condition = Arc::clone(&condition);
            let checking = catch_quietly(async move { condition(state).await });
            checking
                .map(|result| result.map_err(|panic| format!("The condition of `until` has failed: {panic}")))
                .boxed_local()
        }));
        self
    }

    /// Runs the test. After each run, `assertion` gets the state and the queues. It fails by a panic, or by returning an error.
    ///
    /// # Panics
    ///
    /// With the text of the [`FailedRun`], if [`try_check`](Self::try_check) returns one.
    pub async fn check<V: Verdict>(self, assertion: impl AsyncFn(S, Queues) -> V) -> Report {
        self.try_check(assertion).await.unwrap_or_else(|failure| panic!("{failure}"))
    }

    /// Runs the test like [`check`](Self::check), and returns the failure.
    ///
    /// # Errors
    ///
    /// The first run that fails, with the fewest faults. A run fails in these cases:
    ///
    /// - The setup, the start function or the assertion fails.
    /// - A message is dead-lettered, without [`allow_dead_letters`](Self::allow_dead_letters).
    /// - The run exceeds its [`timeout`](Self::timeout), as when no consumer takes a message.
    /// - The test has neither messages nor [`until`](Self::until), or the service has no [`point`] and no other wait.
    pub async fn try_check<V: Verdict>(
        self,
        assertion: impl AsyncFn(S, Queues) -> V,
    ) -> Result<Report, FailedRun> {
        let Self { setup, start, until, options } = self;
        let (setup, start, until, assertion) = (&setup, &start, &until, &assertion);
        let fixture = move || {
            async move {
                let state = setup().await;
                let until = until.clone().map(|until| {
                    let state = state.clone();
                    Box::new(move || until(state.clone())) as Box<_>
                });
                let (start, kept) = (Arc::clone(start), state.clone());
                let service = Service { start: Box::new(move |broker| start(broker, kept.clone())), until };
                let assertion: Assertion<'_> = Box::new(move |queues| {
                    async move { assertion(state, queues).await.into_result() }.boxed_local()
                });
                (service, assertion)
            }
            .boxed_local()
        };
        search::search(&fixture, options, until.is_some()).boxed_local().await
    }
}

impl<S> fmt::Debug for CrashTest<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CrashTest").field("options", &self.options).finish_non_exhaustive()
    }
}

/// The settings of a crash test. The methods of [`CrashTest`] describe them.
#[derive(Debug)]
struct Options {
    /// The messages of the test, each with its queue.
    messages: Vec<(String, Message)>,
    queues: Vec<String>,
    /// The keyed queues, with their limits.
    keyed: Vec<(String, u32)>,
    /// The queues whose messages keep their order.
    serial: BTreeSet<String>,
    seeds: u64,
    replay: Option<String>,
    timeout: Duration,
    longest_delay: Duration,
    allows_dead_letters: bool,
    has_second_instance: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            messages: Vec::new(),
            queues: Vec::new(),
            keyed: Vec::new(),
            serial: BTreeSet::new(),
            seeds: 100,
            replay: None,
            timeout: Duration::from_secs(10),
            longest_delay: Duration::from_secs(30 * 60),
            allows_dead_letters: false,
            has_second_instance: true,
        }
    }
}

/// The user's functions, with the state of this run.
struct Service {
    start: Box<dyn Fn(Broker) -> Starting + Send>,
    until: Option<Box<dyn Fn() -> Condition + Send>>,
}

/// The future of the start function. Its value keeps the service alive.
type Starting = LocalBoxFuture<'static, Result<Box<dyn Any>, String>>;

/// The future of the condition of `until`.
type Condition = LocalBoxFuture<'static, Result<bool, String>>;

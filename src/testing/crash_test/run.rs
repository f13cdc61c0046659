//! One run: fresh state, the service on its own thread, and then the assertion.
//!
//! The setup and the assertion run in the caller's runtime. That runtime stays free meanwhile, because it may drive the
//! connections of the state.

use std::fmt::Write as _;
use std::mem::take;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use tokio::task::spawn_blocking;

use super::panics::{catch_quietly, silence_thread};
use super::plan::Plan;
use super::trace::Trace;
use super::world::World;
use super::{Options, Service};
use crate::clock::{Clock, LONGEST_WAIT, SystemClock, after, within};
use crate::error::Escaped;
use crate::message::Message;
use crate::source::DeadLetter;

/// The time that a run gets beyond its own limits, before its thread counts as blocked.
const GRACE: Duration = Duration::from_secs(2);

const NO_POINTS: &str = "The service never waits while it handles a message, so the test cannot crash it \
    halfway. Await `windlass::crash_test::point(\"label\")` before and after each side effect in your \
    fakes. If a loop over a stream uses real I/O, run the loop in the start function, and not in a task.";

/// The queues of the broker at the end of a run, for the assertion.
#[derive(Debug, Clone)]
pub struct Queues {
    contents: Vec<(String, Vec<Message>)>,
    dead_letters: Vec<(String, Message)>,
}

impl Queues {
    /// Returns the messages in a queue that the service does not consume, oldest first. They include the delayed ones.
    ///
    /// A crash can repeat a publish, so compare the ids or the payloads as a set.
    ///
    /// # Panics
    ///
    /// If the queue does not exist, so that a misspelled name fails the test.
    #[track_caller]
    pub fn messages(&self, queue: &str) -> Vec<Message> {
        let found = self.contents.iter().find(|(name, _)| name == queue);
        let Some((_, messages)) = found else {
            panic!("queue {queue:?} does not exist; create it with `CrashTest::queue`");
        };
        messages.clone()
    }

    /// Returns the messages that the service has dead-lettered from a queue, oldest first.
    ///
    /// Without [`allow_dead_letters`](super::CrashTest::allow_dead_letters), such a message fails the run before the assertion.
    ///
    /// # Panics
    ///
    /// If the queue does not exist.
    #[track_caller]
    pub fn dead_letters(&self, queue: &str) -> Vec<Message> {
        self.messages(queue);
        self.dead_letters.iter().filter(|(name, _)| name == queue).map(|(_, letter)| letter.clone()).collect()
    }
}

/// The assertion, with the state of one run.
pub(super) type Assertion<'a> = Box<dyn FnOnce(Queues) -> LocalBoxFuture<'a, Result<(), String>> + 'a>;

/// The user's functions without their types. Each call creates fresh state.
pub(super) type Fixture<'a> = dyn Fn() -> LocalBoxFuture<'a, (Service, Assertion<'a>)> + 'a;

pub(super) struct Outcome {
    pub(super) trace: Trace,
    /// The cause if the run has failed.
    pub(super) result: Result<(), String>,
}

/// Carries out the plan of `world`. `is_quiet` hides the panics of the service.
pub(super) async fn run(fixture: &Fixture<'_>, world: World, is_quiet: bool) -> Outcome {
    let world = Arc::new(world);
    let result = run_and_assert(fixture, &world, is_quiet).await;
    Outcome { trace: take(&mut world.lock().trace), result }
}

async fn run_and_assert(fixture: &Fixture<'_>, world: &Arc<World>, is_quiet: bool) -> Result<(), String> {
    let options = &*world.options;
    let (service, assertion) = call(options, "The setup", fixture()).await?;
    serve(world, service, is_quiet).await?;
    refuse_dead_letters(world)?;
    // The service has ended, so this only makes delayed messages visible.
    let end = after(world.clock.now(), LONGEST_WAIT);
    while world.clock.step(end) {}
    let queues =
        Queues { contents: world.memory.contents(), dead_letters: world.lock().trace.dead_letters.clone() };
    call(options, "The assertion", assertion(queues))
        .await?
        .map_err(|error| format!("The assertion has failed: {error}"))?;
    if world.plan == Plan::default() && world.lock().trace.points == 0 {
        return Err(NO_POINTS.to_owned());
    }
    Ok(())
}

/// Awaits a function of the test within the timeout.
async fn call<T>(options: &Options, name: &str, future: impl Future<Output = T>) -> Result<T, String> {
    match within(&SystemClock, options.timeout, catch_quietly(future)).await {
        Some(result) => result.map_err(|panic| format!("{name} has failed: {panic}")),
        None => Err(format!(
            "{name} timed out after {:?}. If it needs more time, raise `CrashTest::timeout`.",
            options.timeout
        )),
    }
}

/// Runs the service on a new thread. One that a handler blocks cannot be joined, so it is left behind.
async fn serve(world: &Arc<World>, service: Service, is_quiet: bool) -> Result<(), String> {
    let (sender, receiver) = mpsc::sync_channel(1);
    // The run and the wait for its blocking functions each have the timeout.
    let (world, limit) = (Arc::clone(world), world.options.timeout.min(LONGEST_WAIT) * 2 + GRACE);
    let running = thread::Builder::new().name("windlass-crash-test".to_owned()).spawn(move || {
        if is_quiet {
            silence_thread();
        }
        sender.send(world.run_service(service))
    });
    let running =
        running.map_err(|error| format!("The thread for the service could not be started: {error}"))?;
    let waiting = spawn_blocking(move || match receiver.recv_timeout(limit) {
        Err(mpsc::RecvTimeoutError::Timeout) => Err(format!(
            "The service has blocked its thread for {limit:?}. All instances share that thread, so use async locks across an \
             `await`, and `spawn_blocking` for calls that block."
        )),
        received => match (running.join(), received) {
            (Ok(_), Ok(result)) => result,
            _ => {
                Err("The service has panicked outside of its tasks, for example in a destructor.".to_owned())
            }
        },
    });
    waiting.await.map_err(|error| format!("Failed to wait for the service's thread: {error}"))?
}

fn refuse_dead_letters(world: &World) -> Result<(), String> {
    let trace = &mut world.lock().trace;
    if world.options.allows_dead_letters || trace.dead_letters.is_empty() {
        return Ok(());
    }
    let mut text = String::new();
    for (queue, letter) in trace.dead_letters.clone() {
        let cause =
            DeadLetter::of(&letter).map_or_else(|| "unknown".to_owned(), |letter| letter.cause.to_string());
        let number = trace.number(&queue, &letter);
        // Writing to a string cannot fail.
        let _ = writeln!(text, "The service has dead-lettered {}: {}", trace.name(number), Escaped(cause));
    }
    Err(text + "If that is expected, add `CrashTest::allow_dead_letters`.")
}

//! One process of the service. It has its own runtime, because only the end of a runtime stops every task that a handler spawns.

use std::any::Any;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use futures::task::AtomicWaker;
use parking_lot::{Condvar, Mutex};
use tokio::runtime::{Builder, Runtime};
use tokio::task::yield_now;

use super::calls::{Caller, Watched};
use super::world::{InstanceId, World};
use crate::clock::{SystemClock, within};

/// The real time after which the other instance gets its turn, although tasks still run.
const LONGEST_TURN: Duration = Duration::from_millis(200);

/// The future of the start function. Its value keeps the service alive.
pub(super) type Starting = LocalBoxFuture<'static, Result<Box<dyn Any>, String>>;

/// The future of the condition of `until`.
pub(super) type Condition = LocalBoxFuture<'static, Result<bool, String>>;

/// The tasks of an instance run only during [`run_until_idle`](Self::run_until_idle) and [`wait`](Self::wait).
pub(super) struct Instance {
    pub(super) id: InstanceId,
    runtime: Runtime,
    idle: Arc<Idle>,
    pub(super) local: Local,
}

/// The futures that are no tasks, so that they need not be `Send`.
pub(super) struct Local {
    world: Arc<World>,
    starting: Option<Watched<Starting>>,
    pub(super) started: Option<Result<Box<dyn Any>, String>>,
    pub(super) condition: Option<Condition>,
    pub(super) verdict: Option<Result<bool, String>>,
}

/// Set when the runtime has no task to run.
#[derive(Default)]
struct Idle {
    is_idle: AtomicBool,
    waker: AtomicWaker,
}

/// Counts the threads of `spawn_blocking` of all instances. A crash cannot stop them, so it waits for them.
#[derive(Default)]
pub(super) struct Threads {
    spawned: AtomicUsize,
    ended: Mutex<usize>,
    changed: Condvar,
}

impl Threads {
    /// Returns false if a thread still runs after `limit`.
    pub(super) fn wait_for_end(&self, limit: Duration) -> bool {
        let is_running = |ended: &mut usize| *ended < self.spawned.load(Ordering::SeqCst);
        !self.changed.wait_while_for(&mut self.ended.lock(), is_running, limit).timed_out()
    }
}

impl Instance {
    pub(super) fn start(
        world: &Arc<World>,
        id: InstanceId,
        threads: &Arc<Threads>,
        starting: Starting,
    ) -> Result<Self, String> {
        let idle = Arc::<Idle>::default();
        // The waker in `idle` refers to the runtime, so a strong reference would keep its files open forever.
        let (parked, spawning, ending) = (Arc::downgrade(&idle), Arc::clone(threads), Arc::clone(threads));
        let runtime = Builder::new_current_thread()
            .enable_all()
            .on_thread_park(move || {
                if let Some(idle) = parked.upgrade() {
                    idle.is_idle.store(true, Ordering::SeqCst);
                    idle.waker.wake();
                }
            })
            // Unlike `on_thread_start`, this runs before the thread exists, so no crash can miss it.
            .thread_name_fn(move || {
                format!("windlass-crash-test-{}", spawning.spawned.fetch_add(1, Ordering::SeqCst))
            })
            .on_thread_stop(move || {
                *ending.ended.lock() += 1;
                ending.changed.notify_all();
            })
            .build()
            .map_err(|error| format!("The runtime for the service could not be created: {error}"))?;
        world.begin_call(&mut world.lock(), id, Caller::Start, &[]);
        let starting = Some(Watched::new(world, None, starting));
        let local =
            Local { world: Arc::clone(world), starting, started: None, condition: None, verdict: None };
        Ok(Self { id, runtime, idle, local })
    }

    /// Runs the tasks until they all wait.
    pub(super) fn run_until_idle(&mut self) {
        let idle = Arc::clone(&self.idle);
        self.run(LONGEST_TURN, async move {
            // The runtime looks at its sockets and timers after a yield.
            yield_now().await;
            idle.is_idle.store(false, Ordering::SeqCst);
            poll_fn(|context| {
                idle.waker.register(context.waker());
                if idle.is_idle.load(Ordering::SeqCst) { Poll::Ready(()) } else { Poll::Pending }
            })
            .await;
        });
    }

    /// Runs the tasks until a call has moved, for at most `limit` of real time.
    pub(super) fn wait(&mut self, limit: Duration) {
        let world = Arc::clone(&self.local.world);
        self.run(limit, world.moved.notified());
    }

    fn run(&mut self, limit: Duration, stop: impl Future<Output = ()>) {
        let (id, local, mut stop) = (self.id, &mut self.local, pin!(stop));
        local.world.lock().current.instance = id;
        let running = poll_fn(|context| {
            local.poll(id, context);
            stop.as_mut().poll(context)
        });
        self.runtime.block_on(within(&SystemClock, limit, running));
    }

    /// Drops all tasks. The generation has ended before, so their destructors reach neither the broker nor a point.
    pub(super) fn kill(self) {
        let Self { id, runtime, local, .. } = self;
        local.world.lock().current.instance = id;
        {
            let _entered = runtime.enter();
            drop(local);
        }
        // A thread of this instance can wait for a lock of the other one, so `Threads` waits when both are gone.
        runtime.shutdown_background();
    }
}

impl Local {
    fn poll(&mut self, id: InstanceId, context: &mut Context<'_>) {
        if let Some(Poll::Ready(started)) =
            self.starting.as_mut().map(|starting| starting.poll_unpin(context))
        {
            (self.starting, self.started) = (None, Some(started));
            self.world.complete_start(&mut self.world.lock(), id);
        }
        if let Some(condition) = &mut self.condition
            && let Poll::Ready(verdict) =
                self.world.running(|current| current.is_condition = true, || condition.poll_unpin(context))
        {
            (self.condition, self.verdict) = (None, Some(verdict));
            self.world.moved.notify_waiters();
        }
    }
}

//! Keeps the panics that a crash test expects from the terminal.
//!
//! The hook for panics belongs to the whole process. So ours is installed only while a crash test runs, and passes the
//! panics of all other code on to the hook before it.

use std::cell::RefCell;
use std::future::poll_fn;
use std::panic::{self, AssertUnwindSafe, PanicHookInfo, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::{ptr, thread};

use parking_lot::Mutex;

use crate::error::panic_text;

type Hook = dyn Fn(&PanicHookInfo<'_>) + Send + Sync;

thread_local! {
    /// Set while the panics of this thread are expected. A panic hook gets no argument of ours, so only its thread can tell it.
    static QUIET: RefCell<Option<Quiet>> = const { RefCell::new(None) };
}

#[derive(Default)]
struct Quiet {
    /// The place of the last panic.
    location: Option<String>,
}

static INSTALLED: Mutex<Option<Installed>> = Mutex::new(None);

struct Installed {
    users: usize,
    previous: Arc<Box<Hook>>,
    /// The address of our hook, which shows whether the program has set another one since.
    address: usize,
}

/// Keeps the hook installed until it is dropped.
pub(super) struct QuietHook(());

impl QuietHook {
    pub(super) fn install() -> Self {
        let mut installed = INSTALLED.lock();
        let installed = installed.get_or_insert_with(|| {
            let previous = Arc::new(panic::take_hook());
            let forward = Arc::clone(&previous);
            let hook: Box<Hook> = Box::new(move |panic| {
                if !hide(panic) {
                    forward(panic);
                }
            });
            let address = address(&*hook);
            panic::set_hook(hook);
            Installed { users: 0, previous, address }
        });
        installed.users += 1;
        Self(())
    }
}

impl Drop for QuietHook {
    fn drop(&mut self) {
        let mut installed = INSTALLED.lock();
        // A thread that panics cannot change the hook. The next crash test then removes it.
        let last = installed.take_if(|installed| {
            installed.users -= 1;
            installed.users == 0 && !thread::panicking()
        });
        let Some(Installed { previous, address: ours, .. }) = last else { return };
        let current = panic::take_hook();
        if address(&*current) != ours {
            return panic::set_hook(current);
        }
        drop(current);
        panic::set_hook(
            Arc::try_unwrap(previous).unwrap_or_else(|shared| Box::new(move |panic| shared(panic))),
        );
    }
}

fn address(hook: &Hook) -> usize {
    ptr::from_ref(hook).addr()
}

/// Notes the place of a panic. Returns false unless this thread is quiet.
fn hide(panic: &PanicHookInfo<'_>) -> bool {
    let noted = QUIET.try_with(|quiet| {
        quiet.borrow_mut().as_mut().map(|quiet| quiet.location = panic.location().map(ToString::to_string))
    });
    matches!(noted, Ok(Some(())))
}

/// Hides all further panics of this thread.
pub(super) fn silence_thread() {
    QUIET.set(Some(Quiet::default()));
}

/// Awaits a future. If it panics, prints nothing, and returns the text and the place of the panic.
pub(super) async fn catch_quietly<F: Future>(future: F) -> Result<F::Output, String> {
    let mut future = pin!(future);
    poll_fn(|context| {
        let outer = QUIET.replace(Some(Quiet::default()));
        let polled = catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(context)));
        let location = QUIET.replace(outer).and_then(|quiet| quiet.location);
        match polled {
            Ok(poll) => poll.map(Ok),
            Err(panic) => Poll::Ready(Err(match location {
                Some(location) => format!("{}\n(panicked at {location})", panic_text(panic)),
                None => panic_text(panic),
            })),
        }
    })
    .await
}

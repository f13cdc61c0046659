//! Warns if the default mapping acks an `Ok` that can stand for unfinished work.
//!
//! Released programs with such handlers must still compile, so only the name of the type can show it.

use std::any::type_name;
use std::cell::Cell;
use std::sync::Once;

use super::log::LOG;
use crate::error::Escaped;
use crate::handler::Forward;
use crate::source::Settlement;

thread_local! {
    /// The type of the last output that the default mapping has acked on this thread.
    static ACKED_BY_DEFAULT: Cell<&'static str> = const { Cell::new("") };
}

/// Returns the name of a type without its parameters.
fn bare_name<T>() -> &'static str {
    type_name::<T>().split('<').next().unwrap_or_default()
}

/// Returns the harm and its fix, if a type with this name can hide unfinished work.
fn find_harm(output: &str) -> Option<&'static str> {
    if output.contains(bare_name::<Forward>()) {
        Some("the `Forward` that the handler returns is never published; wrap the handler in `Forward::with`")
    } else if output.contains(bare_name::<Result<(), ()>>()) {
        Some(
            "the handler returns a nested `Result`, and `Ok(Err(..))` counts as a success; return the \
            inner error with `?`, or handle it in `on_result`",
        )
    } else if output.contains(bare_name::<tokio::task::JoinHandle<()>>()) || output.contains("::Future<") {
        Some("the handler returns a future or task that is never awaited; add `.await` in the handler")
    } else {
        None
    }
}

/// Warns if a type with the name `output` can hide unfinished work.
pub(crate) fn warn_about_output(queue: &str, output: &str) {
    if let Some(harm) = find_harm(output) {
        tracing::warn!(
            target: LOG, queue, output,
            "messages may be acked although their work is not done: {}", Escaped(harm)
        );
    }
}

/// Returns true if an `on_result` can finish the work in an output. It cannot publish a `Forward`.
pub(super) fn is_left_to_on_result(output: &str) -> bool {
    find_harm(output).is_some() && !output.contains(bare_name::<Forward>())
}

pub(super) fn note_default_ack<O>() {
    ACKED_BY_DEFAULT.set(type_name::<O>());
}

/// Finds out if an `on_result` passes unfinished work on to the default mapping. Only a call can show that.
pub(super) struct OutputCheck {
    queue: String,
    warning: Once,
}

impl OutputCheck {
    /// Returns `None` if outputs of the type `O` need no check.
    pub(super) fn new<O>(queue: &str) -> Option<Self> {
        is_left_to_on_result(type_name::<O>()).then(|| Self { queue: queue.to_owned(), warning: Once::new() })
    }

    pub(super) fn run<O>(&self, decide: impl FnOnce() -> Settlement) -> Settlement {
        ACKED_BY_DEFAULT.set("");
        let settlement = decide();
        if settlement == Settlement::Ack && ACKED_BY_DEFAULT.get() == type_name::<O>() {
            self.warning.call_once(|| {
                tracing::warn!(
                    target: LOG, queue = self.queue, output = type_name::<O>(),
                    "messages may be acked although their work is not done: the handler returns `Ok(Err(..))` or \
                     `Ok(future)`, and `default_on_result` treats every `Ok` as a success; check the inner value \
                     in your `on_result`"
                )
            });
        }
        settlement
    }
}

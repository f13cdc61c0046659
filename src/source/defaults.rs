//! Finds out which methods a source has left to their defaults. Rust has no other way to ask than to call them.

use std::cell::Cell;

use super::MessageSource;

thread_local! {
    /// The methods that have reached their default on this thread, one bit each.
    static REACHED: Cell<u8> = const { Cell::new(0) };
}

/// The optional methods whose absence can matter.
#[derive(Clone, Copy)]
pub(crate) enum Method {
    QueueName,
    System,
    Capabilities,
    Health,
    Extend,
    SetInUse,
    Release,
    Close,
}

impl Method {
    fn bit(self) -> u8 {
        1 << self as u8
    }

    /// Returns the source to which the default of this method delegates. Notes it if there is none.
    pub(super) fn delegate<S: MessageSource + ?Sized>(self, source: &S) -> Option<&dyn MessageSource> {
        let inner = source.inner_source();
        if inner.is_none() {
            REACHED.set(REACHED.get() | self.bit());
        }
        inner
    }

    /// Runs a call of this method. Also returns true if neither the source nor an inner one implements it.
    pub(crate) fn observe<R>(self, call: impl FnOnce() -> R) -> (R, bool) {
        REACHED.set(0);
        let result = call();
        (result, REACHED.get() & self.bit() != 0)
    }

    /// Like [`observe`](Self::observe), and drops the result.
    pub(crate) fn is_default<R>(self, call: impl FnOnce() -> R) -> bool {
        self.observe(call).1
    }
}

/// Returns true if a source uses one of the defaults that can be called without any effect.
///
/// No source for 0.1.2 or earlier does. Those all implement `release`, so they need no call to find that out.
pub(crate) fn relies_on_defaults(source: &dyn MessageSource) -> bool {
    Method::QueueName.is_default(|| source.queue_name())
        || Method::System.is_default(|| source.system())
        || Method::Capabilities.is_default(|| source.capabilities())
        || Method::Health.is_default(|| source.health())
}

//! A token that reports a delivery which is dropped on its way through a wrapper.

use parking_lot::Mutex;

use super::Receipt;

type Action = Box<dyn FnOnce() + Send>;

/// Runs an action when its receipt is dropped, unless it was disarmed.
pub(crate) struct DropGuard(Mutex<Option<Action>>);

impl DropGuard {
    pub(crate) fn new(action: impl FnOnce() + Send + 'static) -> Self {
        Self(Mutex::new(Some(Box::new(action))))
    }

    /// Returns false if the receipt has no guard.
    pub(crate) fn disarm(receipt: &Receipt) -> bool {
        receipt.find_token().map(Self::take_action).is_some()
    }

    fn take_action(&self) -> Option<Action> {
        self.0.lock().take()
    }
}

impl Drop for DropGuard {
    fn drop(&mut self) {
        if let Some(action) = self.take_action() {
            action();
        }
    }
}

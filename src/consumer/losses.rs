//! The task that renews the leases of a consumer or a stream, and cancels the calls whose messages are lost.
//!
//! A message is *lost* if the broker has taken it back, as after an expired lease or a lost connection. The broker
//! delivers it again. The [keeper](crate::source::Keeper) does the renewing, but only while this task polls it.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use super::control::{Control, WakeScope};
use super::lifecycle::LOG;
use super::running::LostMessage;
use crate::error::Escaped;
use crate::error::warnings::limited_warn;

/// Never returns.
pub(super) async fn run(control: Arc<Control>) {
    let (queue, handler) = (&*control.queue, &*control.handler_name);
    loop {
        // A renewal concerns no other task.
        poll_fn(|context| {
            let scope = |loss: &Poll<()>| if loss.is_ready() { WakeScope::All } else { WakeScope::Nobody };
            control.update_within(|state, _| state.keeper.poll_losses(context), scope).0
        })
        .await;
        for LostMessage { message, call, since, loss } in
            control.read(|state| state.running.lost(&state.keeper))
        {
            if call.revoke(&control.shutdown) && !control.shutdown.is_cancelled() {
                let now = control.clock.now();
                limited_warn!(
                    control.warnings.cancelled_calls, now, target: LOG, queue, handler, id = message.id(),
                    after = ?(now - since), cause = loss.code(),
                    "cancelling a handler call, because {}; the broker will redeliver the message",
                    Escaped(loss.explanation())
                );
            }
        }
    }
}

//! Decides if a publish has failed, or has an unknown outcome.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Instant;

use futures::FutureExt;

use crate::clock::{Clock, SystemClock};
use crate::error::{Chain, Error, ErrorKind};

/// Returns true if the broker may have stored a message despite this error.
pub(crate) fn is_unknown(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Disconnected | ErrorKind::Timeout | ErrorKind::Other)
}

/// Returns the error for the caller of a message that was sent.
pub(crate) fn after_sending(error: Error) -> Error {
    if !is_unknown(&error) {
        return error;
    }
    Error::new(ErrorKind::Unconfirmed, "publish")
        .with_message("sending the message again can create a duplicate")
        .with_source(error)
}

/// Runs `work` until `end`. The caller pins it, because a large future would otherwise take its room several times.
pub(super) fn until<F: Future + Unpin>(end: Instant, mut work: F) -> impl Future<Output = Option<F::Output>> {
    let mut timer = None;
    poll_fn(move |context| match work.poll_unpin(context) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending => {
            timer.get_or_insert_with(|| SystemClock.sleep_until(end)).poll_unpin(context).map(|()| None)
        }
    })
}

pub(super) fn not_answered() -> Error {
    Error::new(ErrorKind::Unconfirmed, "publish").with_message(
        "timed out waiting for the broker; the message may have been stored, so publishing it again can create a \
         duplicate",
    )
}

/// Returns the error for a timeout before the message was sent. `cause` is the last connection error, if there was one.
pub(crate) fn not_sent(cause: Option<Error>) -> Error {
    let error = Error::new(ErrorKind::Disconnected, "publish");
    let Some(cause) = cause else {
        return error.with_message(
            "the message was not sent before the timeout, because the broker is not responding or not accepting \
             messages; it is safe to publish the message again",
        );
    };
    let text = format!(
        "the message was not sent before the timeout, so it is safe to publish it again; to wait longer, raise \
         `publish_timeout_ms`; the last connection error was: {}",
        Chain(&cause)
    );
    error.with_message(text).with_source(cause)
}

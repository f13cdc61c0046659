//! Passes the results of actions to the caller that waits for them, with one channel for each call.

use std::mem::take;

use futures::FutureExt;
use smallvec::SmallVec;
use tokio::sync::oneshot;

use crate::error::{Error, ErrorKind, Result};

/// The results of the actions of one call, in order.
pub(super) type Results = SmallVec<Result<()>, 1>;

/// The destination of the result of an action.
///
/// The actions of one call are neighbours in one lane, and only the last one has the channel. So three acks have the
/// replies `WithNext`, `WithNext` and `Send`, even if they reach the driver in different batches.
pub(super) enum Reply {
    Unwanted,
    WithNext,
    Send(oneshot::Sender<Results>),
}

impl Reply {
    /// Returns the replies for the `count` actions of a call, and the future of their results.
    pub(super) fn for_call(
        count: usize,
    ) -> (impl Iterator<Item = Self>, impl Future<Output = Results> + Send + use<>) {
        let (last, results) = Self::for_last_of(count);
        ((1..count).map(|_| Self::WithNext).chain([last]), results)
    }

    /// Like [`for_call`](Self::for_call), but returns only the last reply.
    pub(super) fn for_last_of(count: usize) -> (Self, impl Future<Output = Results> + Send + use<>) {
        let (sender, results) = oneshot::channel();
        let closed = move |_| (0..count).map(|_| Err(Error::new(ErrorKind::Closed, "settle"))).collect();
        (Self::Send(sender), results.map(move |results| results.unwrap_or_else(closed)))
    }

    /// Passes a result on. `gathered` has the earlier results of its call. Returns an error that no caller gets.
    pub(super) fn send(self, result: Result<()>, gathered: &mut Results) -> Result<()> {
        match self {
            Self::Unwanted => result,
            Self::WithNext => {
                gathered.push(result);
                Ok(())
            }
            Self::Send(sender) => {
                gathered.push(result);
                sender.send(take(gathered)).or_else(first_error)
            }
        }
    }
}

pub(super) fn first_error(results: Results) -> Result<()> {
    results.iter().find(|result| result.is_err()).cloned().unwrap_or(Ok(()))
}

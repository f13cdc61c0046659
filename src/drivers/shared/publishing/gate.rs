//! Holds publishes back while there is no connection, and then lets them through in their order.
//!
//! A waiting publish is the future of its caller, so no message is buffered here, and dropping the future withdraws it.
//! Publishes to one destination form a "line", and only the first of them tries to connect.

#[cfg(test)]
mod tests;

use std::pin::pin;
use std::task::Poll;
use std::time::Instant;

use futures::poll;
use tokio::task::unconstrained;

use super::line::{Line, Spot, Ticket};
use super::outage::{Outage, is_outage};
use super::outcome::until;
use crate::clock::{Clock, SystemClock};
use crate::error::{Error, Result};

/// What a publish does while there is no connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnOutage {
    Wait,
    /// For the copy that replaces a delivery. The outage may have returned the original to its queue, so a late copy would
    /// duplicate it.
    #[cfg_attr(not(any(feature = "amqp10", feature = "rabbitmq")), allow(dead_code))]
    Fail,
}

/// The connection that a publish needs, and the line in which it waits for that.
#[derive(Clone, Copy)]
pub(crate) struct Route<'a> {
    /// Publishes with the same name wait in one line.
    pub(crate) line: &'a str,
    /// Returns true if the publish need not connect first.
    pub(crate) is_connected: &'a (dyn Fn() -> bool + Sync),
    pub(crate) on_outage: OnOutage,
}

/// The position of a publish in the order of all publishes, and the time at which it started.
#[derive(Clone, Copy)]
pub(crate) struct Arrival {
    ticket: Ticket,
    pub(crate) time: Instant,
}

/// The publishes of one connection that wait for it. A publish must not be sent while an earlier one of its line waits, or a
/// reconnect would reorder them.
#[derive(Default)]
pub(crate) struct Gate {
    line: Line,
    outage: Outage,
}

impl Gate {
    /// Decides the place of a new publish in the order.
    pub(crate) fn arrive(&self) -> Arrival {
        Arrival { ticket: self.line.ticket(), time: SystemClock.now() }
    }

    /// Waits until a message can be sent, at most until `end`. After an error, it was not sent.
    ///
    /// `prepare` connects, and must not send the message. It is called again during an outage.
    pub(crate) async fn pass<'a, P, F: Future<Output = Result<P>>>(
        &'a self,
        arrival: Arrival,
        end: Instant,
        route: Route<'a>,
        prepare: impl Fn() -> F,
    ) -> Result<(P, Turn<'a>)> {
        let waits = route.on_outage == OnOutage::Wait;
        let is_next = || self.line.is_next(route.line, arrival.ticket);
        // The fast path skips the line. It is for a publish that must not wait, and for one that has a connection and
        // would overtake no other.
        if !waits || is_next() && (route.is_connected)() {
            match until(end, pin!(prepare())).await.ok_or_else(|| self.timed_out(arrival))? {
                Ok(prepared) if !waits || is_next() => return Ok((prepared, Turn(None))),
                Err(error) if !waits || !is_outage(&error) => return Err(error),
                // The connection was lost meanwhile.
                _ => {}
            }
        }
        let spot = self.line.join(route.line, arrival.ticket, end);
        // Boxed, because each publish would otherwise have room for it.
        let prepared = until(end, Box::pin(self.wait_in_line(&spot, prepare))).await;
        match prepared {
            Some(Err(error)) => Err(error),
            // From `end` on, later publishes no longer wait for this one.
            Some(Ok(prepared)) if SystemClock.now() < end => Ok((prepared, Turn(Some(spot)))),
            _ => Err(self.timed_out(arrival)),
        }
    }

    async fn wait_in_line<P, F: Future<Output = Result<P>>>(
        &self,
        spot: &Spot<'_>,
        prepare: impl Fn() -> F,
    ) -> Result<P> {
        let joined_at = SystemClock.now();
        loop {
            spot.until_first().await;
            // One refused login fails all the publishes that have waited for it.
            if let Some(refusal) = self.outage.error_since(joined_at).filter(|error| !is_outage(error)) {
                return Err(refusal);
            }
            let prepared = self.outage.wait_out(&prepare).await?;
            // An earlier publish can notice the outage later.
            if spot.is_first() {
                return Ok(prepared);
            }
        }
    }

    /// Returns the error for a publish that has timed out before it was sent.
    pub(crate) fn timed_out(&self, arrival: Arrival) -> Error {
        self.outage.timed_out(arrival.time)
    }
}

/// The right to send the next message of a line.
pub(crate) struct Turn<'a>(Option<Spot<'a>>);

impl Turn<'_> {
    /// Runs `sending`. Its first poll must hand the message to the connection, because the next publish follows at once.
    pub(crate) async fn send<F: Future + Unpin>(self, mut sending: F) -> F::Output {
        // A forced yield of tokio would let the next message overtake this one.
        if let Some(_spot) = self.0
            && let Poll::Ready(sent) = poll!(unconstrained(&mut sending))
        {
            return sent;
        }
        sending.await
    }
}

//! Reads the messages of a queue, and returns them by closing the link. This does not count against a delivery limit.
//!
//! AMQP cannot peek, so a scan consumes messages and settles none. It must hold them all until it ends, or the broker
//! would deliver the same ones again. `ScanRange` decides how far it reads.
//!
//! The exception is an *over-limit* letter: a dead letter that still has the delivery count with which it exceeded the
//! limit of its original queue. A quorum queue can drop it as soon as it returns (see `rules/delivery_limit.rs`). So the
//! driver replaces each one with a copy, which has no count, and the scan sees that copy.

use std::time::Duration;

use super::driver::Amqp10Driver;
use super::link::is_over_limit;
use super::management::{Access, Management};
use super::names;
use crate::broker::backend::{View, Visitor};
use crate::clock::{SystemClock, within};
use crate::drivers::rabbitmq::rules::declaration::{browsing_refused, over_limit_letter_not_copied};
use crate::drivers::rabbitmq::rules::{Depth, ScanRange};
use crate::engine::{Credit, Driver, Fetch};
use crate::error::{Error, ErrorKind, Result};
use crate::source::Prefetch;

/// A scan ends if no message arrives for this time, because another consumer took the rest.
const BROWSE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn scan<'a>(
    manage: impl Fn() -> Management<'a>,
    driver: Amqp10Driver,
    View { queue, options }: View<'_>,
    mut visitor: Visitor<'_>,
) -> Result<()> {
    let mut node = manage();
    let described = node.describe(queue).await?;
    described.check_type(options)?;
    // With `x-delayed-retry-type`, the queue would delay each message that the scan returns.
    if described.declaration.delays_requeues() {
        return Err(browsing_refused(queue));
    }
    let Depth { messages, has_consumers } = node.count(queue).await?;
    // A user who may not publish cannot copy an over-limit letter, and each one that is taken may be lost. So such a user
    // takes one message at a time, and the scan fails at the first such letter. A dead-letter queue is its own
    // dead-letter queue, and a classic one has no delivery limit.
    let may_be_over_limit = options.dead_letters_of(queue) == queue
        && described.declaration.text("x-queue-type") != Some("classic");
    let cannot_copy =
        may_be_over_limit && !matches!(node.try_writing(names::queue(queue)).await, Ok(Access::Granted));
    let largest_page = if cannot_copy { 1 } else { usize::MAX };
    drop(node);
    let count = usize::try_from(messages).unwrap_or(usize::MAX);
    let fail = |kind| Error::new(kind, "browse").with_context("queue", queue);
    // `ordered` keeps the driver from requeuing surplus messages during the scan.
    let limits = Prefetch::default().with_bytes(usize::MAX).with_ordered(true);
    // `asked` is the number of messages requested since the start. None is settled, so it is also the prefetch count.
    // `first` is the token of the first message, which shows whether the link is still the same.
    let (mut extent, mut first, mut asked) = (ScanRange::new(count), None, 0);
    while let wanted @ 1.. = visitor.wanted().min(extent.left()).min(largest_page) {
        if extent.read() >= asked {
            asked = extent.read() + wanted;
        }
        driver.prefetch(Credit::new(asked, limits)).await?;
        // After a lost connection, the broker delivers the same messages again.
        if first.as_ref().is_some_and(|token| driver.is_lost(token)) {
            return Err(fail(ErrorKind::Disconnected));
        }
        let fetched = driver.fetch(Fetch { max: asked - extent.read(), bytes: usize::MAX }).await?;
        if fetched.is_empty() && within(&SystemClock, BROWSE_TIMEOUT, driver.wait()).await.is_none() {
            break;
        }
        // The driver passes an over-limit letter on only if its copy has failed.
        if may_be_over_limit && fetched.iter().any(|(letter, token)| is_over_limit(letter, token)) {
            driver.close().await?;
            return Err(over_limit_letter_not_copied(queue));
        }
        for (message, token) in fetched {
            first.get_or_insert(token);
            if extent.admit(&message) {
                visitor.visit(message);
            }
        }
        // New messages with a priority may have overtaken some of the counted ones, so count again what is left.
        if extent.left() == 0 && visitor.wanted() > 0 {
            extent.extend(usize::try_from(manage().count(queue).await?.messages).unwrap_or(usize::MAX));
            if extent.is_cut_short() {
                visitor.give_up();
            }
        }
    }
    driver.close().await?;
    // A queue with a single active consumer delivers nothing to a second one, so it would look empty.
    let is_starved = extent.read() == 0 && count > 0 && visitor.left() > 0;
    if is_starved && described.declaration.has_single_consumer() && has_consumers {
        let text =
            "cannot browse while the queue's single active consumer is running; pause all consumers first";
        return Err(fail(ErrorKind::Refused).with_message(text));
    }
    Ok(())
}

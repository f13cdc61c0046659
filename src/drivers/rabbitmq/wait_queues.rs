//! Publishes to a wait queue, which another copy or replica may be creating at the same moment.
//!
//! RabbitMQ makes a quorum queue routable, then starts its members, and only then applies its arguments.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

use super::client::Client;
use super::errors::lacks_permission;
use crate::clock::{Clock, SystemClock, after};
use crate::drivers::rabbitmq_rules::Wait;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;

/// The pauses after which a message is published again. Until its members run, a queue nacks it, as if it were full.
const PAUSES: [Duration; 3] =
    [Duration::from_millis(50), Duration::from_millis(200), Duration::from_millis(750)];

/// The time after its first message by which a queue has applied its arguments.
const SETUP_TIME: Duration = Duration::from_secs(10);

/// The time at which each wait queue has confirmed its first message from this process.
#[derive(Default)]
pub(super) struct FirstConfirms(Mutex<HashMap<String, Instant>>);

impl FirstConfirms {
    fn lock(&self) -> MutexGuard<'_, HashMap<String, Instant>> {
        self.0.lock()
    }
}

impl Client {
    /// Calls `publish` until a queue that is still starting takes the message.
    pub(super) async fn publish_to_wait_queue<F: Future<Output = Result<()>>>(
        &self,
        wait: &Wait<'_>,
        message: &Message,
        publish: impl Fn(Message) -> F,
    ) -> Result<()> {
        let may_lack_ttl = self.may_lack_ttl(wait);
        let message = match may_lack_ttl {
            // With a shorter time, it could expire before the queue has its dead-letter exchange.
            true => message.clone().with_expiration(wait.delay().max(SETUP_TIME)),
            false => message.clone(),
        };
        let mut pauses = PAUSES.into_iter();
        while let Err(error) = publish(message.clone()).await {
            let Some(pause) = pauses.next().filter(|_| self.is_nack(&error)) else { return Err(error) };
            SystemClock.sleep(pause).await;
        }
        if may_lack_ttl {
            self.first_confirms.lock().entry(wait.queue()).or_insert_with(|| SystemClock.now());
        }
        Ok(())
    }

    /// Returns true if a message needs its own expiration, because it could arrive before the queue has its `x-message-ttl`.
    ///
    /// It would then never expire, and block all later ones. RabbitMQ 4.3 starts a queue with its arguments. Later messages
    /// get no expiration, because they would keep it if another program moved them to a queue without a dead-letter exchange.
    fn may_lack_ttl(&self, wait: &Wait<'_>) -> bool {
        if wait.is_temporary() || self.consuming.version() >= Some([4, 3, 0]) {
            return false;
        }
        let first_confirm = self.first_confirms.lock().get(&wait.queue()).copied();
        first_confirm.is_none_or(|at| SystemClock.now() < after(at, SETUP_TIME))
    }

    /// Notes that a wait queue is missing, so that it counts as a new one again.
    pub(super) fn forget_wait_queue(&self, queue: &str) {
        self.first_confirms.lock().remove(queue);
    }

    fn is_nack(&self, error: &Error) -> bool {
        error.kind() == ErrorKind::Refused && !lacks_permission(error) && !self.publisher.is_blocked()
    }
}

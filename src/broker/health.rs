//! Checks that the broker answers.

use std::time::Duration;

use super::Broker;
use crate::clock::within;
use crate::error::{Chain, ErrorKind};
use crate::precompiled::Precompiled;
use crate::source::Health;

const LIMIT: Duration = Duration::from_secs(3);

/// # Health checks
impl Broker {
    /// Asks the broker if it is up, for the readiness probe of a service that only publishes. Waits at most 3 s.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> windlass::Result<()> {
    /// use windlass::source::Health;
    ///
    /// let broker = windlass::open("memory:").await?;
    /// assert_eq!(broker.health().await, Health::Ready);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// Each call sends one small request, and connects again if necessary. It publishes nothing, and needs no queue and no
    /// permission. So a publish can still be refused, for example by a full queue.
    ///
    /// The broker is also `NotReady` if PostgreSQL is read-only, or RabbitMQ has blocked publishers because of an alarm.
    #[doc(alias("ping"))]
    pub async fn health(&self) -> Health {
        self.health_boxed().await
    }

    #[inline(never)]
    fn health_boxed(&self) -> Precompiled<'_, Health> {
        Box::pin(async move {
            let ping = self.call("check health", |backend| backend.ping());
            match within(&*self.clock(), LIMIT, ping).await {
                Some(Ok(())) => Health::Ready,
                Some(Err(error)) if error.kind() == ErrorKind::Closed => Health::Closed,
                Some(Err(error)) => Health::NotReady { reason: Chain(&error).to_string() },
                None => Health::NotReady {
                    reason: format!("the broker did not respond within {} s", LIMIT.as_secs()),
                },
            }
        })
    }
}

//! The settings with which one route of a router replaces those of its consumer.

use std::time::Duration;

use crate::consumer::RetryPolicy;

/// `None` leaves a setting to the consumer.
#[derive(Debug, Clone, Default)]
#[cfg_attr(not(feature = "json"), allow(unreachable_pub))]
pub struct RoutePolicy {
    pub(crate) retries: Option<RetryPolicy>,
    pub(crate) timeout: Option<Duration>,
}

#[cfg(feature = "json")]
impl RoutePolicy {
    /// Fills in what this route leaves open from the route that leads to its router.
    pub(crate) fn within(&self, outer: &Self) -> Self {
        Self {
            retries: self.retries.clone().or_else(|| outer.retries.clone()),
            timeout: self.timeout.or(outer.timeout),
        }
    }
}

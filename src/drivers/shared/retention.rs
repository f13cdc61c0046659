//! The limits for the age and the number of dead letters.

#[cfg(any(feature = "postgres", feature = "redis", feature = "sqlite"))]
pub(in crate::drivers) mod trimmer;

use std::time::Duration;

use crate::error::Result;
use crate::network::url::invalid;

/// The longest age, which is also the longest that RabbitMQ accepts.
const MAX_AGE_DAYS: u32 = 3650;

/// The limits of each dead-letter queue. By default there are none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Retention {
    /// Counts from the time at which the message was dead-lettered.
    pub(crate) max_age: Option<Duration>,
    pub(crate) max_messages: Option<u32>,
}

impl Retention {
    pub(crate) fn new(max_age_days: Option<u32>, max_messages: Option<u32>) -> Result<Self> {
        if max_age_days.is_some_and(|days| !(1..=MAX_AGE_DAYS).contains(&days)) {
            return Err(invalid(format!("`dead_letter_max_age_days` must be from 1 to {MAX_AGE_DAYS}")));
        }
        if max_messages == Some(0) {
            return Err(invalid("`dead_letter_max_messages` must be at least 1"));
        }
        let max_age = max_age_days.map(|days| Duration::from_secs(u64::from(days) * 86_400));
        Ok(Self { max_age, max_messages })
    }

    fn is_unlimited(self) -> bool {
        self == Self::default()
    }

    /// Refuses the limits unless the driver with this feature applies them. A registered driver has no feature.
    pub(crate) fn check_broker(self, feature: Option<&str>) -> Result<()> {
        let fix = match feature {
            _ if self.is_unlimited() => return Ok(()),
            Some("memory" | "postgres" | "redis" | "sqlite") => return Ok(()),
            Some("rabbitmq" | "amqp10") => "set the limit in an `admin::Deployment`",
            Some("bullmq") => "set the job option `removeOnFail`",
            Some("kafka") => "set `retention.ms` or `retention.bytes` on the dead-letter topic",
            Some("nats") => "set `max_age` or `max_msgs` on the dead-letter stream",
            Some("sqs") => "set `MessageRetentionPeriod` on the dead-letter queue",
            _ => "limit the dead-letter queue in the broker",
        };
        let name =
            if self.max_age.is_some() { "dead_letter_max_age_days" } else { "dead_letter_max_messages" };
        Err(invalid(format!("`{name}` works only on PostgreSQL, SQLite and Redis; remove it, and {fix}")))
    }
}

#[test]
fn limits_are_checked_and_other_brokers_refuse_them() {
    use super::connecting::endpoint::Endpoint;
    use crate::network::connection::Settings;

    const LIMITS: Retention = Retention { max_age: None, max_messages: Some(1) };
    let read = |query: &str| Endpoint::new(Settings::new(format!("a://?dead_letter_max_{query}")));
    assert_eq!(read("messages=1").unwrap().retention, LIMITS);
    assert_eq!(read("age_days=3650").unwrap().retention.max_age, Some(Duration::from_secs(315_360_000)));
    for wrong in ["age_days=0", "age_days=3651", "messages=0", "messages=-1"] {
        let error = read(wrong).err().unwrap();
        assert!(error.to_string().contains("dead_letter_max_"), "{error}");
    }
    assert!(LIMITS.check_broker(Some("memory")).is_ok());
    assert!(LIMITS.check_broker(None).is_err() && Retention::default().check_broker(None).is_ok());
}

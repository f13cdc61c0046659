//! Tests of a consumer that has not started.

use std::sync::Arc;

use futures::future::BoxFuture;

use super::BatchConsumer;
use crate::codec::Text;
use crate::error::Result;
use crate::handler::retry_policy::RetryPolicy;
use crate::handler::{BatchContext, HandlerError};
use crate::source::{Delivery, MessageSource, Nack, Receipt};
use crate::testing::defaults_page::{assert_row, time};

struct Unused;

impl MessageSource for Unused {
    fn receive(&self) -> BoxFuture<'_, Result<Delivery>> {
        unreachable!()
    }

    fn ack(&self, _: Receipt) -> BoxFuture<'static, Result<()>> {
        unreachable!()
    }

    fn nack(&self, _: Receipt, _: Nack) -> BoxFuture<'static, Result<()>> {
        unreachable!()
    }
}

/// A batch consumer also has each setting of a `QueueConsumer`.
#[test]
fn the_manual_has_the_defaults() {
    let handler = |_: Vec<String>, _: BatchContext| async { Ok::<_, HandlerError>(()) };
    let settings = BatchConsumer::with_codec(Arc::new(Unused), Text, handler).settings;
    let none = |is_none: bool| if is_none { "none" } else { "some" };
    assert_row(&["`max_concurrent`", &settings.max_concurrent.to_string()]);
    assert_row(&["`timeout`", none(settings.timeout.is_none())]);
    assert_row(&["`rate_limit`", none(settings.rate_limit.is_none())]);
    assert_row(&["`circuit_breaker`", none(settings.circuit_breaker.is_none())]);
    assert_row(&["`drain_timeout`", &time(settings.drain_timeout)]);
    assert_row(&["`max_prefetch`", &settings.max_prefetch.to_string()]);
    assert_row(&["`max_prefetch_bytes`", &format!("{} MiB", settings.max_prefetch_bytes >> 20)]);
    assert_row(&["`max_batch_size`", &settings.batch_size.to_string()]);
    assert_row(&["`max_batch_wait`", &time(settings.batch_wait)]);
    assert_eq!(settings.retry_policy, RetryPolicy::default());
}

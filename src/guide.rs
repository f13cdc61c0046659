//! Guides, one page each.
//!
//! | guide | for |
//! |---|---|
//! | [`first_consumer`] | a handler, a queue, and the lines between them |
//! | [`failures`] | retries, outages and dead letters |
//! | [`once`] | each effect once: duplicates, the crash test, the inbox and the outbox |
//! | [`limits`] | calls per second, calls for each tenant, and the time for each call |
//! | [`batches`] | one call for many messages |
//! | [`http`] | one handler behind a queue and behind HTTP |
//! | [`testing`] | the whole service in a test, without a broker |
//! | [`brokers`] | choosing a broker, and what differs |
//! | [`connecting`] | settings, certificates and changing passwords |
//! | [`existing_queues`] | queues that other programs have set up, and few permissions |
//! | [`drills`] | restarts, failovers and edits of the broker |
//! | [`on_call`] | the program `windlass` and its dashboard |
//! | [`monitoring`] | metrics, alerts, Grafana and KEDA |
//! | [`shutdown`] | stopping without loss, and Kubernetes |
//! | [`prefetch`] | `max_concurrent`, and how much a consumer holds |
//! | [`performance`] | figures, and how they were measured |
//! | [`writing_a_driver`] | another broker |
//! | [`from_a_client_loop`] | replacing a loop over a client |
//! | [`upgrading`] | the promises of compatibility, and earlier versions |
//! | [`architecture`] | layers, the states of a message, and the reasons for the design |

#[doc = include_str!("guide/architecture.md")]
pub mod architecture {}
#[doc = include_str!("guide/batches.md")]
pub mod batches {}
#[doc = include_str!("guide/brokers.md")]
pub mod brokers {}
#[doc = include_str!("guide/connecting.md")]
pub mod connecting {}
#[doc = include_str!("guide/drills.md")]
pub mod drills {}
#[doc = include_str!("guide/existing_queues.md")]
pub mod existing_queues {}
#[doc = include_str!("guide/failures.md")]
pub mod failures {}
#[doc = include_str!("guide/first_consumer.md")]
pub mod first_consumer {}
#[doc = include_str!("guide/from_a_client_loop.md")]
pub mod from_a_client_loop {}
#[doc = include_str!("guide/http.md")]
pub mod http {}
#[doc = include_str!("guide/limits.md")]
pub mod limits {}
#[doc = include_str!("guide/monitoring.md")]
pub mod monitoring {}
#[doc = include_str!("guide/on_call.md")]
pub mod on_call {}
#[doc = include_str!("guide/once.md")]
pub mod once {}
#[doc = include_str!("guide/performance.md")]
pub mod performance {}
#[doc = include_str!("guide/prefetch.md")]
pub mod prefetch {}
#[doc = include_str!("guide/shutdown.md")]
pub mod shutdown {}
#[doc = include_str!("guide/testing.md")]
pub mod testing {}
#[doc = include_str!("guide/upgrading.md")]
pub mod upgrading {}
#[doc = include_str!("guide/writing_a_driver.md")]
pub mod writing_a_driver {}

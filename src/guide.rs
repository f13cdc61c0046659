//! The manual.
//!
//! Read these four pages first, in this order. They are all that a safe service needs.
//!
//! 1. [`concepts`]: the life of a message
//! 2. [`first_consumer`]: a whole service
//! 3. [`failures`]: retries and dead letters
//! 4. [`production`]: a checklist
//!
//! | then, for | read |
//! |---|---|
//! | handlers | [`prefetch`] (concurrency), [`keyed_queues`] (order and fairness), [`limits`], [`batches`], [`once`], [`http`], [`testing`] |
//! | brokers | [`brokers`], [`connecting`], [`existing_queues`], [`producers`], [`from_a_client_loop`] |
//! | operation | [`on_call`], [`monitoring`], [`outages`], [`poison_messages`], [`shutdown`], [`drills`], [`performance`], [`upgrading`] |
//! | windlass itself | [`architecture`], [`writing_a_source`], [`writing_a_driver`] |

#[doc = include_str!("guide/architecture.md")]
pub mod architecture {}
#[doc = include_str!("guide/batches.md")]
pub mod batches {}
#[doc = include_str!("guide/brokers.md")]
pub mod brokers {}
#[doc = include_str!("guide/concepts.md")]
pub mod concepts {}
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
#[doc = include_str!("guide/keyed_queues.md")]
pub mod keyed_queues {}
#[doc = include_str!("guide/limits.md")]
pub mod limits {}
#[doc = include_str!("guide/monitoring.md")]
pub mod monitoring {}
#[doc = include_str!("guide/on_call.md")]
pub mod on_call {}
#[doc = include_str!("guide/once.md")]
pub mod once {}
#[doc = include_str!("guide/outages.md")]
pub mod outages {}
#[doc = include_str!("guide/performance.md")]
pub mod performance {}
#[doc = include_str!("guide/poison_messages.md")]
pub mod poison_messages {}
#[doc = include_str!("guide/prefetch.md")]
pub mod prefetch {}
#[doc = include_str!("guide/producers.md")]
pub mod producers {}
#[doc = include_str!("guide/production.md")]
pub mod production {}
#[doc = include_str!("guide/shutdown.md")]
pub mod shutdown {}
#[doc = include_str!("guide/testing.md")]
pub mod testing {}
#[doc = include_str!("guide/upgrading.md")]
pub mod upgrading {}
#[doc = include_str!("guide/writing_a_driver.md")]
pub mod writing_a_driver {}
#[doc = include_str!("guide/writing_a_source.md")]
pub mod writing_a_source {}

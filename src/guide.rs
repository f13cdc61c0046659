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

#[doc = include_str!("../docs/architecture.md")]
pub mod architecture {}
#[doc = include_str!("../docs/batches.md")]
pub mod batches {}
#[doc = include_str!("../docs/brokers.md")]
pub mod brokers {}
#[doc = include_str!("../docs/concepts.md")]
pub mod concepts {}
#[doc = include_str!("../docs/connecting.md")]
pub mod connecting {}
#[doc = include_str!("../docs/drills.md")]
pub mod drills {}
#[doc = include_str!("../docs/existing_queues.md")]
pub mod existing_queues {}
#[doc = include_str!("../docs/failures.md")]
pub mod failures {}
#[doc = include_str!("../docs/first_consumer.md")]
pub mod first_consumer {}
#[doc = include_str!("../docs/from_a_client_loop.md")]
pub mod from_a_client_loop {}
#[doc = include_str!("../docs/http.md")]
pub mod http {}
#[doc = include_str!("../docs/keyed_queues.md")]
pub mod keyed_queues {}
#[doc = include_str!("../docs/limits.md")]
pub mod limits {}
#[doc = include_str!("../docs/monitoring.md")]
pub mod monitoring {}
#[doc = include_str!("../docs/on_call.md")]
pub mod on_call {}
#[doc = include_str!("../docs/once.md")]
pub mod once {}
#[doc = include_str!("../docs/outages.md")]
pub mod outages {}
#[doc = include_str!("../docs/performance.md")]
pub mod performance {}
#[doc = include_str!("../docs/poison_messages.md")]
pub mod poison_messages {}
#[doc = include_str!("../docs/prefetch.md")]
pub mod prefetch {}
#[doc = include_str!("../docs/producers.md")]
pub mod producers {}
#[doc = include_str!("../docs/production.md")]
pub mod production {}
#[doc = include_str!("../docs/shutdown.md")]
pub mod shutdown {}
#[doc = include_str!("../docs/testing.md")]
pub mod testing {}
#[doc = include_str!("../docs/upgrading.md")]
pub mod upgrading {}
#[doc = include_str!("../docs/writing_a_driver.md")]
pub mod writing_a_driver {}
#[doc = include_str!("../docs/writing_a_source.md")]
pub mod writing_a_source {}

//! The setters that [`QueueConsumer`](super::QueueConsumer) and [`BatchConsumer`](super::BatchConsumer) share.

/// Implements them for a builder with the fields `settings` and `decoder`. Its module imports the types of their
/// arguments.
///
/// The blocks have no bounds on the handler, so that a wrong one causes one error, and not one for each method.
macro_rules! setters {
    ($builder:ident<H, T $(, $output:ident)?>) => {
        /// # The basics
        impl<H, T: 'static $(, $output)?> $builder<H, T $(, $output)?> {
            /// Sets how many calls of the handler run at once. Default: 1.
            #[doc(alias("concurrency", "workers"))]
            pub fn max_concurrent(mut self, max: usize) -> Self {
                self.settings.max_concurrent = max;
                self
            }

            /// Sets the number and the delays of retries. Default: [for a day](RetryPolicy::for_up_to).
            #[doc(alias("max_attempts", "max_retries"))]
            pub fn retry_policy(mut self, policy: RetryPolicy) -> Self {
                self.settings.retry_policy = policy;
                self
            }

            /// Sets the timeout for each call of the handler, so also for a whole batch. Default: none.
            ///
            /// The wait for a worker, a key or the rate limit does not count. After this time, the call fails with
            /// [`HandlerError::Timeout`](crate::HandlerError::Timeout). Its future is dropped at once, so only other tasks see that its
            /// [token](crate::Context::cancellation) is cancelled.
            ///
            /// A call within this time is no [stall](crate::guide::reference::outages#stalls), however long it takes.
            ///
            /// The limit covers all [policies](crate::handler::WithPolicies) of the handler, with their waits and retries.
            /// Their own event then has the outcome `Interrupted`. To limit each attempt alone, use `WithPolicies::timeout`
            /// instead.
            pub fn timeout(mut self, limit: Duration) -> Self {
                self.settings.timeout = Some(limit);
                self
            }
        }

        /// # Stopping
        impl<H, T: 'static $(, $output)?> $builder<H, T $(, $output)?> {
            /// Keeps a [schedule](crate::Schedule) running until this consumer begins to stop. A pause does not affect it.
            ///
            /// Call this once for each schedule. It may publish to any queue.
            #[cfg(feature = "schedule")]
            pub fn schedule(mut self, schedule: $crate::schedule::ScheduleHandle) -> Self {
                self.settings.schedules.push(Box::new(schedule));
                self
            }

            /// Stops the consumer after this long without a message, as for a cron job or an import. Default: it keeps waiting.
            ///
            /// The time counts only while the consumer has nothing to handle, and its source is healthy. The consumer also keeps
            /// running while messages in the broker may still reach it. Retries that are due later, and the messages behind them,
            /// [stay with the broker](crate::guide::reference::shutdown#stop-when-the-queue-is-empty), and the
            /// [report](crate::consumer::ShutdownReport::remaining) counts them.
            pub fn stop_when_idle(mut self, duration: Duration) -> Self {
                self.settings.idle_timeout = Some(duration);
                self
            }

            /// Sets how long a shutdown waits for handlers. Default: 10 s.
            ///
            /// Handlers that run longer are [cancelled](crate::Context::cancellation) and then dropped, and their messages are
            /// requeued. These [further steps](crate::guide::reference::shutdown) take at most 10 s more, apart from the count after
            /// [`stop_when_idle`](Self::stop_when_idle).
            #[doc(alias("shutdown_timeout"))]
            pub fn drain_timeout(mut self, timeout: Duration) -> Self {
                self.settings.drain_timeout = timeout;
                self
            }
        }

        /// # Limits
        impl<H, T: 'static $(, $output)?> $builder<H, T $(, $output)?> {
            /// Starts at most `calls` calls of the handler in each `period`, evenly spaced. Default: no limit.
            ///
            /// Retries count, too, and a batch is one call. The limit holds per consumer, unlike a [`shared_limit`](Self::shared_limit).
            pub fn rate_limit(mut self, calls: u32, period: Duration) -> Self {
                self.settings.rate_limit = Some(RateLimit { calls, period });
                self
            }

            /// Counts each call of the handler toward a limit that [all its users share](crate::guide::reference::limits#share-a-rate-limit).
            ///
            /// Call it again to obey [several limits](crate::guide::reference::limits#combine-limits). While the store of a limit is
            /// unreachable, no call starts, and the consumer reports a stall. A [`rate_limit`](Self::rate_limit) applies in addition.
            pub fn shared_limit(mut self, limit: SharedLimit) -> Self {
                self.settings.shared_limits.push(limit);
                self
            }

            /// Handles at most `max` messages with the same key at once. Messages without a key do not wait.
            /// [`header_key`](crate::consumer::header_key) takes the key from a header.
            ///
            /// A message that waits for its key occupies no worker, and keys take turns. The limit
            /// [holds per process](crate::guide::reference::limits#per-tenant-limits).
            /// A retry waits in the broker, and frees its key. To keep the order, use [`ordered_by`](Self::ordered_by) instead.
            #[doc(alias("max_concurrent_per_key"))]
            pub fn max_per_key<K: Into<String>>(
                mut self,
                max: usize,
                key: impl Fn(&Message) -> Option<K> + Send + Sync + 'static,
            ) -> Self {
                self.settings.per_key.push((max, KeyOf::new(key)));
                self
            }

            /// Like [`max_per_key`](Self::max_per_key), with a key from the [payload](Self::ordered_by_payload).
            pub fn max_per_payload_key<K: Hash>(
                mut self,
                max: usize,
                key: impl Fn(&T) -> K + Send + Sync + 'static,
            ) -> Self {
                self.settings.per_key.push((max, KeyOf::of_payload(self.decoder.clone(), key)));
                self
            }

            /// Limits the number of messages that the consumer holds beyond one call for each worker. Default: 2,000.
            ///
            /// These messages are [prefetched](crate::guide::concurrency#prefetch), or wait for their key. On a
            /// [keyed RabbitMQ queue](crate::guide::reference::rabbitmq#keyed-queues), this is the whole prefetch, and lowering it can
            /// reorder the queue.
            #[doc(alias("prefetch", "prefetch_count", "basic_qos"))]
            pub fn max_prefetch(mut self, messages: usize) -> Self {
                self.settings.max_prefetch = messages;
                self
            }

            /// Stops [prefetching](crate::guide::concurrency#prefetch) while the consumer holds messages of this total size.
            /// Default: 64 MiB.
            ///
            /// Larger messages are still handled. A batch that exceeds this size starts at once.
            pub fn max_prefetch_bytes(mut self, bytes: usize) -> Self {
                self.settings.max_prefetch_bytes = bytes;
                self
            }
        }

        /// # Ordering
        impl<H, T: 'static $(, $output)?> $builder<H, T $(, $output)?> {
            /// Keeps the order of each [key](Message::with_key) on a Kafka topic or on another program's queue.
            ///
            /// This is [`ordered_by`](Self::ordered_by) with the key of the message. A [keyed queue](crate::guide::ordering#keyed-queues) with a
            /// limit of 1 keeps that order without being asked. Do not use it with a higher limit.
            pub fn ordered_by_key(mut self) -> Self {
                self.settings.ordered_by = Some(KeyOf::Own);
                self
            }

            /// Handles messages with the same key one by one, in the order of the queue. Messages without a key do not wait.
            /// A batch has at most one message of each key.
            ///
            /// ```
            /// # #[cfg(feature = "json")]
            /// # fn consumer(source: std::sync::Arc<dyn windlass::MessageSource>) {
            /// # use windlass::{Context, HandlerError, QueueConsumer};
            /// # async fn ship(_: u32, _: Context) -> Result<(), HandlerError> { Ok(()) }
            /// use windlass::consumer::header_key;
            ///
            /// let consumer = QueueConsumer::new(source, ship).max_concurrent(16).ordered_by(header_key("customer"));
            /// # }
            /// ```
            ///
            /// A message that waits for its key occupies no worker. The consumer reads past it, up to
            /// [`max_prefetch`](Self::max_prefetch). A failed message [retries in place](crate::guide::reference::ordering#within-one-process): it waits
            /// in the process, and later messages of its key wait until it is acked or dead-lettered. The next process
            /// continues its attempts, except on SQS and NATS, which count deliveries.
            ///
            /// Several consumers of a queue do not wait for each other. A
            /// [keyed queue](crate::guide::ordering#keyed-queues) keeps the order across processes. On a keyed queue of RabbitMQ or Kafka,
            /// this key replaces that of the message.
            pub fn ordered_by<K: Into<String>>(
                mut self,
                key: impl Fn(&Message) -> Option<K> + Send + Sync + 'static,
            ) -> Self {
                self.settings.ordered_by = Some(KeyOf::new(key));
                self
            }

            /// Like [`ordered_by`](Self::ordered_by), with a key from the payload. It can be a number, a text or a tuple.
            ///
            /// ```
            /// # #[cfg(feature = "json")]
            /// # fn consumer(source: std::sync::Arc<dyn windlass::MessageSource>) {
            /// # use windlass::{Context, HandlerError, QueueConsumer};
            /// # #[derive(serde::Deserialize)]
            /// # struct Order { customer: u64 }
            /// # async fn ship(_: Order, _: Context) -> Result<(), HandlerError> { Ok(()) }
            /// let consumer = QueueConsumer::new(source, ship).max_concurrent(16).ordered_by_payload(|order| order.customer);
            /// # }
            /// ```
            ///
            /// Each message is decoded twice: when it arrives, and for its call. If the codec has a transient error, or waits for
            /// more than 5 s, the message may have any key, so it runs alone. With a router, use `ordered_by` and `field_key`.
            pub fn ordered_by_payload<K: Hash>(mut self, key: impl Fn(&T) -> K + Send + Sync + 'static) -> Self {
                self.settings.ordered_by = Some(KeyOf::of_payload(self.decoder.clone(), key));
                self
            }
        }

        /// # Outages
        impl<H, T: 'static $(, $output)?> $builder<H, T $(, $output)?> {
            /// Receives messages only while `ready` is true. Its value can be the result of a health check.
            ///
            /// While it is false, a retryable failure requeues its message as the same attempt (on SQS and NATS, as the next one),
            /// unless the policy has no retries, or the message has its own attempts. When it becomes true again, messages start
            /// one at a time until one succeeds. The next one waits for at most 30 s, in case a handler hangs. Dropping the sender
            /// has the effect of `true`.
            pub fn readiness(mut self, ready: watch::Receiver<bool>) -> Self {
                self.settings.readiness = Some(ready);
                self
            }

            /// Pauses the consumer while the circuit is open, for a dependency that
            /// [needs rest](crate::guide::reference::outages#circuit-breakers-and-readiness). Default: none.
            ///
            /// A batch is one call, which succeeds if one of its messages does.
            pub fn circuit_breaker(mut self, breaker: CircuitBreaker) -> Self {
                self.settings.circuit_breaker = Some(breaker);
                self
            }
        }

        /// # Events
        impl<H, T: 'static $(, $output)?> $builder<H, T $(, $output)?> {
            /// Adds a function that is called after each settlement. It must not block.
            #[doc(alias("on_dead_letter", "on_error"))]
            pub fn on_event(mut self, observe: impl Fn(&ConsumerEvent) + Send + Sync + 'static) -> Self {
                self.settings.on_event.push(Box::new(observe));
                self
            }

            /// Sets the name of the handler in [events](ConsumerEvent::call), and in the consumer tag on RabbitMQ.
            /// Default: [`Handler::handler_name`](crate::handler::Handler::handler_name).
            pub fn named(mut self, name: impl Into<String>) -> Self {
                self.settings.handler_name = name.into().into();
                self
            }
        }
    };
}

pub(super) use setters;

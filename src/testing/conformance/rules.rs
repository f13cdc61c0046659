//! Lists the cases, each with the rule that explains its failure.
//!
//! The macro passes the list to another macro, `$then`. So the same list creates the tests in a user's crate, and the
//! function in `cases.rs` that runs them by name.

#[doc(hidden)]
#[macro_export]
macro_rules! __conformance_cases {
    ($then:ident $($arguments:tt)*) => {
        $crate::$then! {
            $($arguments)*
            // Content.
            any_body_arrives_unchanged:
                "A body can contain any bytes. Store it without converting it to text, even if it is empty \
                 or large.",
            every_type_of_header_arrives_unchanged:
                "Headers must survive a publish and a retry. If the broker changes a type, say so in `Harness::carries`.",
            id_and_properties_arrive:
                "`receive` must restore the id, the content type, the content encoding and the correlation id.",
            // Delivery.
            the_capabilities_are_as_declared:
                "A new source must be `Ready`, have a queue name, and report the same capabilities as \
                 `Harness::capabilities`.",
            an_empty_queue_delivers_nothing:
                "On an empty queue, `receive` must wait, and return no error.",
            a_new_message_is_the_first_attempt:
                "A published message must start at attempt 1, even if it was received before. Store the \
                 result of `Message::as_sent`.",
            a_waiting_receive_gets_a_later_message:
                "A waiting `receive` must get a new message, even after an earlier `receive` was dropped.",
            messages_arrive_in_order:
                "A single receiver must get new messages oldest first.",
            batches_have_their_size_and_the_order_of_the_queue:
                "`receive_batch` must return 1 to `max` messages, oldest first.",
            a_message_in_flight_is_not_delivered_again:
                "`receive` must hide its message from all sources until it is settled.",
            a_message_that_is_not_in_use_stays_in_flight:
                "`set_in_use` must accept a delivery in flight, and must not settle it.",
            receivers_of_one_source_share_the_messages:
                "When several tasks call `receive` concurrently, each message must reach exactly one of \
                 them. A waiting `receive` must not block `ack`.",
            two_sources_share_the_messages:
                "Each message must reach exactly one of the sources of a queue.",
            a_slow_consumer_leaves_messages_to_a_fast_one:
                "A source must not reserve many more messages than it was asked for.",
            dropping_a_receive_loses_no_message:
                "`receive` must be cancel safe: if its future is dropped, a message that it has already \
                 fetched must still be delivered.",
            // Settlement.
            an_acked_message_never_returns:
                "`ack` must delete the message from the broker.",
            closing_after_an_ack_does_not_undo_it:
                "`close` must complete the acks that have started, before it requeues the other messages.",
            settling_one_message_leaves_the_others:
                "An ack must delete only its own message, and `close` must requeue the unsettled ones.",
            a_dropped_settlement_is_carried_out:
                "A settlement must take effect even if its result is not awaited.",
            a_receipt_of_another_source_is_stale:
                "A source must return `Stale` for a receipt that it does not know.",
            a_requeued_message_returns_as_the_same_attempt:
                "`Nack::RequeueNow` must requeue the message immediately. If that increases the attempt, set \
                 `Capabilities::exact_attempts` to false.",
            settlements_of_all_kinds_at_once_keep_their_effects:
                "Concurrent settlements must each take effect. A delay of zero must requeue the message \
                 immediately.",
            // Retries and postponements.
            a_retry_is_the_next_attempt:
                "Each `Nack::Retry` must redeliver the message as the next attempt, or it will never be \
                 dead-lettered. Set the attempt with `Message::with_attempt`.",
            a_delayed_retry_returns_after_its_delay:
                "`Nack::Retry` must hide the message for `Nack::delay`, as measured by `MessageSource::clock`.",
            a_long_delay_does_not_hold_up_a_short_one:
                "A delayed message must not block `nack` or other messages.",
            a_delay_outlives_its_source:
                "A delayed retry and its attempt number must be stored in the broker, so that another source \
                 can receive it.",
            a_retried_message_is_unchanged:
                "A retry must keep the id, the body, the headers and the properties.",
            a_postponed_message_returns_after_its_delay_as_the_same_attempt:
                "`Nack::RequeueAfter` must hide the message for `Nack::delay`, and then redeliver it \
                 unchanged to any source. Consumers use it to postpone messages.",
            // Dead letters.
            a_dead_letter_never_returns:
                "`Nack::DeadLetter` must remove the message from its queue.",
            a_dead_letter_has_its_message_and_its_cause:
                "`Nack::DeadLetter` must store the whole message once, including the record that \
                 `DeadLetter::write_to` adds.",
            // Leases.
            a_message_returns_when_its_lease_ends:
                "The broker must hide an unsettled message for the declared lease, and then deliver it again.",
            extending_a_lease_keeps_the_message:
                "`extend` must renew the lease.",
            a_delivery_is_stale_after_its_lease_and_arrives_again:
                "Once the lease has expired, `ack`, `nack` and `extend` must change nothing, and return \
                 `Stale`.",
            // Lost connections.
            a_lost_connection_loses_no_message:
                "A message must stay with the broker until it is settled, and a source must reconnect by itself.",
            a_stale_ack_deletes_nothing:
                "After a lost connection, an ack must fail, and its message must be redelivered.",
            unsettled_deliveries_are_counted_and_lose_no_message:
                "A lost delivery must not delete its message. It must increase \
                 `Message::unsettled_deliveries`, unless `Harness::counts_unsettled` is false.",
            // Deliveries that the broker has taken back.
            a_delivery_that_arrived_again_is_stale:
                "Settling an earlier delivery must change nothing, and return `Stale`. Give each delivery its own token.",
            a_delivery_that_another_source_took_over_is_stale:
                "Settling a message that was redelivered to another source must change nothing, and return \
                 `Stale`.",
            // Releasing and closing.
            release_returns_prefetched_messages:
                "A source that prefetches must implement `release`, which must requeue the prefetched \
                 messages. A wrapper must implement `inner_source`.",
            a_release_leaves_received_messages_alone:
                "After `release`, received messages can still be settled, and `receive` works again.",
            releasing_during_a_fetch_returns_its_message:
                "If a dropped `receive` has already fetched a message, `release` must requeue it.",
            closing_during_a_fetch_returns_its_message:
                "`close` must requeue every unsettled message, including one that is still being fetched.",
            dropping_a_source_during_a_fetch_returns_its_message:
                "A source with `close` must also requeue its messages when it is dropped.",
            a_closed_source_refuses_everything:
                "After `close`, `receive` must return `Closed`, even if it was already waiting. Settlements \
                 must return `Stale`, and their messages must be requeued.",
            a_source_can_be_closed_several_times:
                "Every call of `close` must succeed, and unsettled messages must be requeued only once.",
        }
    };
}

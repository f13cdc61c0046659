//! The methods of `Broker`.

use crate::support::broker_cases::{broker_tests, refused_names_leave_no_queue};
use crate::{broker, shared_server};

broker_tests! {
    async { broker(shared_server().await) };
    a_missing_queue_is_named_with_the_fix,
    creating_a_queue_again_keeps_its_messages,
    several_queues_are_created_after_all_names_are_checked,
    a_source_reports_a_deleted_queue_until_it_is_back,
    messages_are_counted_and_browsed,
    commands_for_dead_letters_can_follow_each_other_at_once,
    a_retry_can_have_any_delay,
    a_delayed_requeue_keeps_the_attempt,
    a_slow_consumer_leaves_messages_to_others,
    a_message_is_published_after_its_delay,
    claims_and_broadcasts_are_unsupported,
    a_closed_broker_publishes_nothing,
}

#[tokio::test]
async fn several_queues_are_refused_for_one_name_that_this_broker_cannot_use() {
    let broker = broker(shared_server().await);
    refused_names_leave_no_queue(&broker, &["eu.orders", "orders-dlq", &"a".repeat(77)]).await;
}

//! The methods of `Broker`.

use crate::support::broker_cases::{broker_tests, refused_names_leave_no_queue};
use crate::{broker, shared_server};

broker_tests! {
    async { broker(shared_server().await) };
    skip a_fetch_stops_at_the_limit_in_bytes: "a receive has no limit in bytes";
    skip many_messages_are_published_with_one_call_in_their_order: "a standard queue has no order";
    skip concurrent_bulk_publishes_of_mixed_sizes_each_keep_their_order: "a standard queue has no order";
}

crate::support::cases::case!(run, broker_cases, tokio::test, claims_and_broadcasts_are_unsupported, async {
    broker(shared_server().await)
});

crate::support::imitation_cases::imitation_tests!("sqs", async { broker(shared_server().await) });

#[tokio::test]
async fn several_queues_are_refused_for_one_name_that_this_broker_cannot_use() {
    let broker = broker(shared_server().await);
    refused_names_leave_no_queue(&broker, &["eu.orders", "orders-dlq", &"a".repeat(77)]).await;
}

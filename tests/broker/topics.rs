//! Topics and exclusive queues.

use windlass::memory::MemoryBroker;

use crate::support::topic_cases::topic_tests;

topic_tests! {
    async { MemoryBroker::new() };
    skip the_queues_of_a_killed_process_go_away: "no other process can connect";
    skip a_deleted_claim_takes_nothing_from_a_rival_and_is_regained: "a deleted claim is not created again";
}

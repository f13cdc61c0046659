//! Topics and exclusive queues.

use windlass::memory::MemoryBroker;

use crate::support::topic_cases::topic_tests;

topic_tests! {
    async { MemoryBroker::new() };
    skip the_queues_of_a_killed_process_go_away: "no other process can connect";
}

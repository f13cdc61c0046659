//! Mixed traffic, and the abilities of handlers.

use crate::support::handler_cases::handler_tests;
use crate::support::mixed_cases::mixed_tests;
use crate::{broker, shared_server};

mixed_tests! {
    async { broker(shared_server().await) },
    async { broker(shared_server().await) };
    skip bursts_of_keys_stay_in_order_and_use_all_workers: "a standard queue has no order";
    skip a_busy_key_keeps_its_order_behind_a_slow_handler: "a standard queue has no order";
    skip a_busy_key_keeps_its_order_across_a_pause: "a standard queue has no order";
    skip a_busy_key_keeps_its_order_across_a_restart: "a standard queue has no order";
}

handler_tests! {
    async { broker(shared_server().await) },
    async { broker(shared_server().await) };
}

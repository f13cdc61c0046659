//! Failing messages among healthy ones.

use crate::support::handler_cases::handler_tests;
use crate::support::mixed_cases::mixed_tests;
use crate::{broker, shared_server};

mixed_tests! {
    async { broker(shared_server().await) };
    a_few_failing_messages_do_not_hold_up_later_ones,
    a_hundred_failing_messages_do_not_hold_up_a_backlog,
    a_thousand_failing_messages_do_not_hold_up_a_healthy_one,
}

handler_tests!(async { broker(shared_server().await) });

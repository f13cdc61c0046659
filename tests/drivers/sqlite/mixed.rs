//! Mixed traffic: failing messages, busy keys, large bodies, and messages that kill the process.

use percent_encoding::percent_decode_str;
use rusqlite::Connection;

use crate::support::crashes::{self, FIRST};
use crate::support::handler_cases::handler_tests;
use crate::support::mixed_cases::{SHORT_LEASE, mixed_tests};
use crate::support::{LIMIT, is_full_size};
use crate::{File, set_up};

fn short_lease() -> String {
    format!("lease_ms={}", SHORT_LEASE.as_millis())
}

mixed_tests! {
    File::of_thread().open(""),
    File::of_thread().open(&short_lease());
    slow a_thousand_failing_messages_do_not_hold_up_a_healthy_one: "slow, and retries do not come before unread messages on this broker";
}

handler_tests! { File::of_thread().open(""), File::of_thread().open(&short_lease()); }

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by the tests of killers"]
async fn child_that_aborts() {
    crashes::consume_as_child(async |url| {
        if !is_full_size() {
            end_leases(url);
        }
        windlass::open(&format!("{url}?lease_ms=1000")).await.unwrap()
    })
    .await;
}

/// Ends the leases of the process that has crashed, which saves a second at each restart.
fn end_leases(url: &str) {
    let path = percent_decode_str(url.strip_prefix("sqlite://").unwrap()).decode_utf8().unwrap();
    let connection = Connection::open(&*path).unwrap();
    connection.busy_timeout(LIMIT).unwrap();
    connection.execute_batch("UPDATE windlass_leases SET ends_at = 1").unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killers_at_the_front_are_dead_lettered_once() {
    let (file, broker) = set_up().await;
    crashes::check(&broker, &file.url(), "killers", FIRST).await;
}

#[tokio::test]
async fn a_loop_gets_past_the_message_at_which_its_program_ends() {
    let (file, _broker) = set_up().await;
    crate::support::exits::check_gets_past(&file.url()).await;
}

#[tokio::test]
async fn a_loop_that_ends_main_with_break_repeats_no_message() {
    let (file, _broker) = set_up().await;
    crate::support::exits::check_break_repeats_nothing(&file.url()).await;
}

//! The conformance suite fails drivers with faults, and reports the cases that it skips.

use std::panic::AssertUnwindSafe;
use std::process::Command;

use futures::FutureExt;
use windlass::engine::Action;

use super::faulty::{FAULT, Fault, OnFaulty};

mod without_a_fault {
    windlass::conformance_tests!(super::OnFaulty, start_paused = true);
}

/// Checks that each of the cases fails with this text.
async fn expect_found(fault: Fault, text: &str, cases: &[&'static str]) {
    for case in cases {
        let run = FAULT.scope(fault, windlass::conformance::run::<OnFaulty>(case));
        let Err(panic) = AssertUnwindSafe(run).catch_unwind().await else { panic!("{case} has passed") };
        let found = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref().copied());
        assert!(found.unwrap().contains(text), "{case}: {found:?}");
    }
}

const STALE: [&str; 2] =
    ["a_delivery_that_arrived_again_is_stale", "a_delivery_that_another_source_took_over_is_stale"];

#[tokio::test(start_paused = true)]
async fn each_action_without_a_check_for_stale_deliveries_is_found() {
    for (what, fault) in [
        ("an ack", Fault::SettlesById(|action| matches!(action, Action::Remove))),
        ("a requeue", Fault::SettlesById(|action| matches!(action, Action::Requeue))),
        ("a retry", Fault::SettlesById(|action| matches!(action, Action::Retry { .. }))),
        ("a dead-lettering", Fault::SettlesById(|action| matches!(action, Action::DeadLetter(_)))),
        ("an extension", Fault::SettlesById(|action| matches!(action, Action::Extend))),
        ("an ack", Fault::ReusesTokens),
    ] {
        expect_found(fault, &format!("{what} of a stale delivery succeeded"), &STALE).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_copy_of_a_stale_delivery_is_found() {
    expect_found(Fault::CopiesStaleDeadLetters, "there are 2 dead letters", &STALE).await;
}

#[tokio::test(start_paused = true)]
async fn a_requeue_that_waits_for_the_lease_is_found() {
    let cases = [
        "settling_one_message_leaves_the_others",
        "a_dropped_settlement_is_carried_out",
        "a_receipt_of_another_source_is_stale",
        "a_requeued_message_returns_as_the_same_attempt",
        "release_returns_prefetched_messages",
        "releasing_during_a_fetch_returns_its_message",
        "closing_during_a_fetch_returns_its_message",
        "dropping_a_source_during_a_fetch_returns_its_message",
        "a_closed_source_refuses_everything",
        "a_source_can_be_closed_several_times",
    ];
    expect_found(Fault::Ignores(|action| matches!(action, Action::Requeue)), "within its lease", &cases)
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_retry_that_waits_for_the_lease_is_found() {
    let cases = [
        "a_retry_is_the_next_attempt",
        "a_delayed_retry_returns_after_its_delay",
        "a_delay_outlives_its_source",
    ];
    expect_found(Fault::RetriesByLease, "within its lease", &cases).await;
    let cases = ["a_retried_message_is_unchanged", "every_type_of_header_arrives_unchanged"];
    expect_found(
        Fault::Ignores(|action| matches!(action, Action::Retry { .. })),
        "instead of its retry",
        &cases,
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_slow_fetch_does_not_hide_a_message_that_returns() {
    let acks = Fault::IsSlowAndIgnores(|action| matches!(action, Action::Remove));
    let dead_letters = Fault::IsSlowAndIgnores(|action| matches!(action, Action::DeadLetter(_)));
    let extensions = Fault::IsSlowAndIgnores(|action| matches!(action, Action::Extend));
    for (fault, case) in [
        (acks, "an_acked_message_never_returns"),
        (acks, "closing_after_an_ack_does_not_undo_it"),
        (dead_letters, "a_dead_letter_never_returns"),
        (extensions, "extending_a_lease_keeps_the_message"),
    ] {
        expect_found(fault, "the wrong message was received", &[case]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_copy_with_other_properties_is_found() {
    expect_found(Fault::ChangesEncodingOfRetries, "changed", &["a_retried_message_is_unchanged"]).await;
    let case = "a_dead_letter_has_its_message_and_its_cause";
    expect_found(Fault::ChangesCorrelationOfDeadLetters, "request-3", &[case]).await;
}

#[tokio::test(start_paused = true)]
async fn a_fetch_of_too_many_messages_is_found() {
    // The fast consumer gets nothing until the lease of the received message ends.
    let case = "a_slow_consumer_leaves_messages_to_a_fast_one";
    expect_found(Fault::FetchesEverything, "m000 arrived twice", &[case]).await;
}

#[tokio::test(start_paused = true)]
async fn acks_that_never_recover_are_found() {
    expect_found(Fault::NeverAcksAfterCut, "no ack succeeded", &["a_lost_connection_loses_no_message"]).await;
}

/// Runs a case as `cargo test` does, with captured output. Returns the text on stderr.
fn report_of(module: &str, case: &str) -> String {
    let mut test = Command::new(std::env::current_exe().unwrap());
    test.args(["--exact", &format!("testing::conformance::{module}::{case}")])
        .env_remove("RUST_TEST_NOCAPTURE");
    let output = test.output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
    String::from_utf8_lossy(&output.stderr).trim().to_owned()
}

#[test]
fn a_case_that_does_not_apply_says_so() {
    let (plain, leased) = ("memory", "memory_with_leases");
    for (case, skipped_in, extent, reason, runs_in) in [
        ("a_message_returns_when_its_lease_ends", plain, "skipped", "does not use leases", leased),
        (
            "a_delivery_is_stale_after_its_lease_and_arrives_again",
            plain,
            "skipped",
            "does not use leases",
            leased,
        ),
        ("extending_a_lease_keeps_the_message", plain, "partly skipped", "does not use leases", leased),
        ("a_stale_ack_deletes_nothing", leased, "skipped", "its connection", plain),
        (STALE[0], leased, "skipped", "`end_leases`", "findings::without_a_fault"),
    ] {
        let report = report_of(skipped_in, case);
        assert!(report.starts_with(&format!("{extent}: {case} on ")) && report.ends_with(reason), "{report}");
        assert_eq!(report_of(runs_in, case), "");
    }
}

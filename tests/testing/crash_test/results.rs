//! The report, the text of a failure, and the runs that must not pass silently.

use std::process::Command;
use std::sync::Mutex;
use std::time::Duration;

use futures::future::pending;
use windlass::crash_test::{CrashTest, point};
use windlass::{Broker, Context, HandlerError, QueueConsumer};

use super::{
    DUPLICATE, Database, Handled, add_blindly, add_once, assert_cause, assert_faults, check_total,
    handled_by, orders,
};
use crate::support::sized;

const SHORT: Duration = Duration::from_secs(1);

#[tokio::test]
async fn the_report_counts_runs_and_points() {
    let report = check_total(handled_by(add_once).replay("seed-0,crash-0.1.2,duplicate-1")).await.unwrap();
    assert_eq!(report.to_string(), "runs: 2, points: 4, faults: 2, crashes: 1, dead letters: 0");
}

#[tokio::test]
async fn a_failure_has_its_faults_its_cause_and_a_command() {
    let result =
        handled_by(add_blindly).try_check(async |database, _| match database.read().await.get("total") {
            3 => Ok(()),
            total => Err(format!("the total is {total}")),
        });
    assert_eq!(
        result.await.unwrap_err().to_string(),
        format!(
            "The crash test has failed with 1 fault (seed 0):\n  1. {DUPLICATE}\n\n\
             The assertion has failed: the total is 4\n\n\
             Repeat this run: WINDLASS_CRASH_REPLAY=seed-0,duplicate-0 cargo test \
             testing::crash_test::results::a_failure_has_its_faults_its_cause_and_a_command -- --exact"
        )
    );
}

/// Only the third call for a message adds its amount again.
async fn forget_at_third_call(database: Database, amount: i64, context: Context) -> Handled {
    let mut tables = database.0.lock().await;
    tables.log.push(amount);
    if tables.admit(&context) || tables.log.iter().filter(|logged| **logged == amount).count() == 3 {
        tables.add("total", amount);
    }
    drop(tables);
    point("after the write").await;
    Ok(())
}

#[tokio::test]
async fn a_failure_is_reduced_to_the_fewest_faults_and_can_be_repeated() {
    let test = || handled_by(forget_at_third_call).single_instance().seeds(1_000);
    let failure = check_total(test()).await.unwrap_err();
    assert_eq!(failure.faults().len(), 2, "{failure}");
    assert_eq!(failure.replay().split(',').count(), 3, "{failure}");
    let repeated = check_total(test().replay(failure.replay())).await.unwrap_err();
    assert_eq!(repeated.to_string(), failure.to_string());
}

#[tokio::test]
async fn seeds_repeat_their_runs_exactly() {
    let logs = async || {
        let test = orders(async |broker, database| {
            let handler = move |amount: i64, _: Context| {
                let database = database.clone();
                async move {
                    database.execute(|tables| tables.log.push(amount)).await;
                    database.execute(|tables| tables.log.push(-amount)).await;
                    Handled::Ok(())
                }
            };
            QueueConsumer::new(broker.source("orders").await?, handler).max_concurrent(2).start()
        });
        let logs = Mutex::new(Vec::new());
        test.seeds(sized(15, 30))
            .check(async |database, _| {
                let log = database.read().await.log;
                logs.lock().unwrap().push(log);
            })
            .await;
        logs.into_inner().unwrap()
    };
    let first = logs().await;
    assert!(first.iter().any(|log| *log != first[0]), "all runs are the same: {first:?}");
    assert_eq!(first, logs().await);
}

#[tokio::test]
#[ignore = "started by the next test"]
async fn child_that_fails() {
    let other = async || assert!(std::thread::spawn(|| panic!("another thread")).join().is_err());
    handled_by(forget_at_third_call)
        .single_instance()
        .seeds(1_000)
        .check(async |database, _| {
            let total = database.read().await.get("total");
            if total != 3 {
                other().await;
            }
            assert!(total == 3, "a wrong total");
        })
        .await;
}

#[test]
fn the_terminal_shows_one_panic_of_the_assertion_and_the_printed_line_repeats_it() {
    let run = |replay: &str| {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args([
            "testing::crash_test::results::child_that_fails",
            "--exact",
            "--ignored",
            "--nocapture",
        ]);
        let output = command.env("WINDLASS_CRASH_REPLAY", replay).output().unwrap();
        assert!(!output.status.success());
        String::from_utf8(output.stderr).unwrap()
    };
    let output = run("");
    assert_eq!(output.matches("a wrong total").count(), 1, "{output}");
    assert!(output.contains("another thread") && output.contains("(panicked at tests/testing/"), "{output}");
    let replay = output.split_once("WINDLASS_CRASH_REPLAY=").unwrap().1.split(' ').next().unwrap();
    let repeated = run(replay);
    let failure = |output: &str| output.split_once("The crash test has failed").unwrap().1.to_owned();
    assert_eq!((failure(&repeated), repeated.matches("another thread").count()), (failure(&output), 1));
}

#[cfg(unix)]
#[test]
fn the_runtimes_of_ended_runs_leave_no_open_files() {
    let script =
        r#"ulimit -n 64 && "$0" testing::crash_test::handlers::an_increment_with_an_inbox_passes --exact"#;
    let mut command = Command::new("sh");
    command.args(["-c", script]).arg(std::env::current_exe().unwrap()).env("WINDLASS_CRASH_SEEDS", "50");
    let output = String::from_utf8(command.output().unwrap().stdout).unwrap();
    assert!(output.contains("1 passed"), "{output}");
}

#[tokio::test]
async fn a_service_without_any_wait_fails_with_the_fix() {
    let test = handled_by(async |database, amount, context| {
        let mut tables = database.0.try_lock().unwrap();
        tables.admit(&context).then(|| tables.add("total", amount));
        Ok(())
    });
    assert_cause(check_total(test).await, "windlass::crash_test::point");
}

#[tokio::test]
async fn a_dead_letter_fails_the_run_unless_it_is_allowed() {
    let test = || handled_by(add_once).publish("orders", "three");
    assert_cause(check_total(test()).await, r#"dead-lettered message 3 of "orders": validation:input"#);
    let test = test().allow_dead_letters();
    let report =
        test.check(async |_, queues| assert_eq!(queues.dead_letters("orders")[0].body(), "three")).await;
    assert!(report.dead_letters >= report.runs);
}

#[tokio::test]
async fn a_duplicate_that_is_dead_lettered_is_found() {
    let test = handled_by(async |database, amount, context| {
        let added =
            database.execute(|tables| tables.admit(&context).then(|| tables.add("total", amount))).await;
        added.ok_or_else(|| HandlerError::failed("unique violation"))
    });
    assert!(assert_faults(check_total(test).await, &[DUPLICATE]).cause().contains("unique violation"));
}

#[tokio::test]
async fn a_message_without_a_consumer_fails_the_run() {
    let test = handled_by(add_once).publish("refunds", "1").timeout(SHORT);
    assert_cause(check_total(test).await, r#"Unhandled messages in "refunds": 1."#);
}

#[tokio::test]
async fn a_run_that_never_ends_names_what_it_waits_for() {
    let test = handled_by(async |_, _, _| pending().await).timeout(SHORT);
    assert_cause(check_total(test).await, r#"It is waiting for the call for message 1 of "orders"."#);
    let test = handled_by(async |_, _, _| {
        loop {
            point("again").await;
        }
    });
    assert_cause(check_total(test.timeout(SHORT)).await, r#"at the point "again""#);
    let test = handled_by(add_once).until(async |_| false).timeout(SHORT);
    assert_cause(check_total(test).await, "The condition of `until` is not true.");
}

#[tokio::test]
async fn a_handler_that_blocks_its_thread_fails_the_run() {
    static BLOCK: Mutex<()> = Mutex::new(());
    let (unblock, unblocked) = std::sync::mpsc::channel::<()>();
    let (blocked, is_blocked) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || (BLOCK.lock(), blocked.send(()), unblocked.recv()).1);
    is_blocked.await.unwrap();
    let test = handled_by(async |_, _, _| {
        drop(BLOCK.lock());
        Ok(())
    });
    assert_cause(check_total(test.timeout(SHORT)).await, "has blocked its thread");
    drop(unblock);
}

#[tokio::test]
async fn mistakes_in_the_test_are_failures_with_their_fix() {
    let misspelled = orders(async |broker, _| broker.source("odrers").await);
    assert_cause(check_total(misspelled).await, r#"queue "odrers" does not exist"#);
    let start = async |broker: Broker, _: Database| broker.source("orders").await;
    assert_cause(
        check_total(CrashTest::new(async || Database::default(), start)).await,
        "CrashTest::publish",
    );
    let no_setup = CrashTest::new(async || panic!("no database"), start).publish("orders", "1");
    assert_cause(check_total(no_setup).await, "The setup has failed: no database");
    assert_cause(check_total(handled_by(add_once).replay("7")).await, "is invalid");
    let result = handled_by(add_once).try_check(async |_, queues| drop(queues.messages("mails"))).await;
    assert_cause(result, "CrashTest::queue");
}

#[test]
fn a_point_does_nothing_outside_of_a_crash_test() {
    assert_eq!(futures::FutureExt::now_or_never(point("anywhere")), Some(()));
}

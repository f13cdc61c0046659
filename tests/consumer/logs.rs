//! The lines that a consumer logs with the default settings.

use std::time::Duration;

use bytes::Bytes;
use windlass::codec::Raw;
use windlass::consumer::default_on_result;
use windlass::handler::{Forward, Handler};
use windlass::source::{Nack, Settlement};
use windlass::{BatchConsumer, BatchContext, Context, HandlerError, Message, QueueConsumer};

use crate::bench::{Bench, bench, secs};
use crate::support::{Logs, log_to};

/// Runs a consumer for 7 s. Returns the lines of its log above the level `DEBUG`.
async fn lines<C>(bench: &Bench, start: impl FnOnce() -> windlass::Result<C>) -> Vec<String> {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let _consumer = start().unwrap();
    bench.clock.advance(secs(7)).await;
    logs.text().lines().filter(|line| !line.starts_with("DEBUG")).map(str::to_owned).collect()
}

async fn fail(body: Bytes, _: Context) -> Result<(), HandlerError> {
    Err(HandlerError::failed(format!("cannot ship {}", String::from_utf8_lossy(&body))))
}

#[tokio::test]
async fn the_log_has_the_start_and_each_attempt_with_its_delay() {
    let bench = bench(0);
    bench.queue.publish(Message::new("lamp").with_id("a"));
    let retry = |attempt, delay| {
        format!(
            r#"INFO message=a message will be retried queue="work" id="a" attempt={attempt} delay={delay}s cause=handler_error: cannot ship lamp"#
        )
    };
    assert_eq!(
        lines(&bench, || bench.consumer(fail).start()).await,
        [
            r#"INFO message=the consumer has started queue="work" system="memory" handler="fail" max_concurrent=1 retries=3"#,
            &retry(1, 1),
            &retry(2, 2),
            &retry(3, 4),
            r#"WARN message=a message was dead-lettered queue="work" id="a" attempt=4 cause=retry_exhausted:4: handler_error: cannot ship lamp"#,
        ]
    );
}

#[tokio::test]
async fn a_failed_batch_has_one_line() {
    let bench = bench(100);
    let insert = async |_: Vec<Bytes>, batch: BatchContext| {
        if batch.contexts()[0].attempt() == 1 { Err("the database is down") } else { Ok(()) }
    };
    let lines = lines(&bench, || BatchConsumer::with_codec(bench.queue.source(), Raw, insert).start()).await;
    let expected = r#"INFO message=a batch failed, and some or all of its messages will be retried queue="work" messages=100 retried=100 first_id="m-0" attempt=1 settlement=retry in 1s (handler_error: the database is down)"#;
    assert_eq!(lines[1..], [expected]);
}

#[tokio::test]
async fn a_payload_that_an_error_quotes_stays_text() {
    let (bench, forged) = (bench(0), "\nERROR forged \u{1b}[2J");
    bench.queue.publish(Message::new(forged).with_id(forged));
    let lines = lines(&bench, || bench.consumer(fail).start()).await;
    assert!(
        lines.len() == 5 && lines[1..].iter().all(|line| line.ends_with(r"\nERROR forged \u{1b}[2J")),
        "{lines:#?}"
    );
    assert!(!lines.concat().contains('\u{1b}'));
}

#[tokio::test]
async fn an_output_that_hides_unfinished_work_gets_one_warning() {
    async fn warnings<H: Handler<Bytes>>(handler: H, has_on_result: bool) -> Vec<String> {
        let bench = bench(3);
        let consumer = QueueConsumer::with_codec(bench.queue.source(), Raw, handler);
        let consumer = if has_on_result { consumer.on_result(|_, _| Settlement::Ack) } else { consumer };
        lines(&bench, || consumer.start()).await.into_iter().filter(|line| line.starts_with("WARN")).collect()
    }
    let nested = async |body: Bytes, context: Context| Ok::<_, HandlerError>(fail(body, context).await);
    let optional =
        async |body: Bytes, context: Context| Ok::<_, HandlerError>(Some(fail(body, context).await));
    let forward = async |_: Bytes, _: Context| Ok::<_, HandlerError>(Forward::new());
    let spawning = async |_: Bytes, _: Context| Ok::<_, HandlerError>(tokio::spawn(async {}));
    for (lines, output, fix) in [
        (warnings(nested, false).await, "Result<(), windlass::", "with `?`"),
        (warnings(optional, false).await, "Option<", "with `?`"),
        (warnings(forward, false).await, "::Forward\"", "`Forward::with`"),
        (warnings(spawning, false).await, "JoinHandle", "`.await`"),
    ] {
        assert!(matches!(&*lines, [line] if line.contains(output) && line.contains(fix)), "{lines:?}");
    }
    assert_eq!(warnings(nested, true).await, [""; 0]);
    assert_eq!(
        warnings(async |_: Bytes, _: Context| Ok::<_, HandlerError>(Duration::ZERO), false).await,
        [""; 0]
    );
}

#[tokio::test]
async fn a_function_that_finds_no_key_gets_one_warning() {
    for (tenant, warnings) in [(7_i64.into(), 1), (windlass::message::HeaderValue::from("7"), 0)] {
        let bench = bench(0);
        (0..50).for_each(|_| bench.queue.publish(Message::new("").with_header("tenant", tenant.clone())));
        let consumer = bench.consumer(async |_: Bytes, _: Context| Ok::<_, HandlerError>(()));
        let consumer =
            consumer.max_per_key(2, |message| Some(message.headers().get("tenant")?.as_str()?.to_owned()));
        let lines = lines(&bench, || consumer.start()).await;
        assert_eq!(lines.iter().filter(|line| line.contains("`header_key`")).count(), warnings, "{lines:?}");
    }
}

#[tokio::test]
async fn handlers_that_hang_are_named_within_a_minute() {
    async fn ship(_: Bytes, _: Context) -> Result<(), HandlerError> {
        std::future::pending().await
    }
    for (workers, time, text) in
        [(4, 60, "all workers are busy"), (5, 660, "calls that hang, set a `timeout`")]
    {
        let (bench, logs) = (bench(4), Logs::default());
        let _guard = log_to(logs.clone());
        let _consumer = bench.consumer(ship).max_concurrent(workers).start().unwrap();
        bench.clock.advance(secs(time)).await;
        let text_of_log = logs.text();
        let line = text_of_log.lines().find(|line| line.starts_with("WARN")).unwrap_or_default();
        assert!(line.contains(text) && line.contains("`ship`") && line.contains("\"m-"), "{text_of_log}");
    }
}

/// Returns the number of warnings about the output, with an `on_result` that leaves results to the default.
async fn warnings_behind_on_result<O: Send + 'static>(output: fn() -> O) -> usize {
    let bench = bench(3);
    let consumer = bench.consumer(move |_: Bytes, _: Context| async move { Ok::<_, HandlerError>(output()) });
    let consumer = consumer.on_result(|result, _| match result {
        Err(HandlerError::Timeout { .. }) => Nack::dead_letter("slow").into(),
        other => default_on_result(other),
    });
    let lines = lines(&bench, || consumer.start()).await;
    lines.iter().filter(|line| line.starts_with("WARN") && line.contains("messages may be acked")).count()
}

#[tokio::test]
async fn unfinished_work_that_on_result_leaves_to_the_default_gets_one_warning() {
    assert_eq!(warnings_behind_on_result(|| Err::<u8, _>("declined")).await, 1);
    assert_eq!(warnings_behind_on_result(|| Some(Err::<(), _>("declined"))).await, 1);
    assert_eq!(warnings_behind_on_result(Forward::new).await, 1);
    assert_eq!(warnings_behind_on_result(|| tokio::spawn(async {})).await, 1);
    assert_eq!(warnings_behind_on_result(|| Ok::<_, String>(7)).await, 1);
}

#[tokio::test]
async fn an_explicit_ack_of_a_nested_result_gets_no_warning() {
    let bench = bench(3);
    let consumer = bench.consumer(async |_: Bytes, _: Context| Ok::<_, HandlerError>(Ok::<_, String>(7)));
    let consumer = consumer.on_result(|result, _| match result {
        Ok(Ok(_)) => windlass::source::Settlement::Ack,
        Ok(Err(_)) => Nack::dead_letter("declined").into(),
        other => default_on_result(other),
    });
    let lines = lines(&bench, || consumer.start()).await;
    assert_eq!(bench.queue.acked(), 3);
    assert!(!lines.iter().any(|line| line.starts_with("WARN")), "{lines:?}");
}

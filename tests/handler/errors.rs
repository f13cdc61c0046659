use std::time::Duration;

use windlass::backoff::Backoff;
use windlass::consumer::default_on_result;
use windlass::error::Chain;
use windlass::handler::{Handler, WithPolicies};
use windlass::source::Settlement;
use windlass::{Context, HandlerError};

fn all_errors() -> [(HandlerError, &'static str, u16); 11] {
    [
        (HandlerError::invalid_input("no item"), "invalid", 400),
        (HandlerError::invalid_output("no id"), "invalid", 500),
        (HandlerError::terminal("declined"), "terminal", 422),
        (HandlerError::failed("reset"), "failed", 500),
        (HandlerError::later(Duration::from_secs(7)), "later", 429),
        (HandlerError::Panicked { message: "boom".into() }, "panicked", 500),
        (HandlerError::Timeout { after: Duration::ZERO }, "timeout", 504),
        (HandlerError::CircuitOpen { retry_after: Duration::ZERO }, "circuit_open", 503),
        (HandlerError::BackpressureReject, "backpressure_reject", 503),
        (HandlerError::Dropped, "dropped", 503),
        (HandlerError::NotRunning, "not_running", 503),
    ]
}

/// Returns a handler that fails with its payload, as an `anyhow::Error` with a context.
fn with_context() -> impl Handler<HandlerError, Output = ()> {
    |error: HandlerError, _: Context| async move {
        Err::<(), _>(anyhow::Error::from(error).context("while shipping"))
    }
}

#[tokio::test]
async fn every_error_has_an_http_status_and_passes_through_anyhow() {
    let handler = WithPolicies::new(with_context());
    for (error, name, status) in all_errors() {
        assert_eq!((error.name(), error.http_status()), (name, status));
        let passed = handler.call(error.clone()).await.unwrap_err();
        assert_eq!((passed.name(), passed.http_status()), (name, status));
        assert_eq!(passed.retry_after(), error.retry_after());
        if error.failure().is_some() {
            let plain = HandlerError::from_error(anyhow::Error::from(error));
            assert_eq!((plain.name(), plain.http_status()), (name, status));
            assert!(Chain(&passed).to_string().contains("while shipping"), "{}", Chain(&passed));
        }
    }
}

#[tokio::test]
async fn exhausted_retries_have_the_http_status_of_the_last_error() {
    let retrying = || WithPolicies::new(with_context()).retry(2, Backoff::new(Duration::ZERO));
    let wrapped = WithPolicies::new(move |error: HandlerError, _: Context| {
        let retrying = retrying();
        async move { retrying.call(error).await.map_err(|error| anyhow::Error::from(error).context("at noon")) }
    });
    for error in [HandlerError::Timeout { after: Duration::ZERO }, HandlerError::failed("reset")] {
        let status = error.http_status();
        let exhausted = retrying().call(error.clone()).await.unwrap_err();
        assert_eq!((exhausted.name(), exhausted.http_status()), ("retry_exhausted", status));
        let exhausted = wrapped.call(error).await.unwrap_err();
        assert_eq!((exhausted.name(), exhausted.http_status()), ("retry_exhausted", status));
    }
}

#[derive(Debug, PartialEq, thiserror::Error)]
#[error("status {0}")]
struct Status(u16);

/// Returns the error of a handler that fails with this `anyhow::Error`.
async fn through_anyhow(error: impl Into<anyhow::Error>) -> HandlerError {
    let handler = |error: anyhow::Error, _: Context| async { Err::<(), _>(error) };
    WithPolicies::new(std::sync::Arc::new(handler)).call(error.into()).await.unwrap_err()
}

#[tokio::test]
async fn the_type_of_an_error_is_found_behind_anyhow() {
    for error in
        [through_anyhow(Status(429)).await, through_anyhow(HandlerError::terminal(Status(429))).await]
    {
        assert_eq!(error.failure().unwrap().error().downcast_ref(), Some(&Status(429)), "{error:?}");
    }
}

#[tokio::test]
async fn the_type_of_a_cause_is_found_behind_a_context() {
    let plain = || anyhow::Error::from(Status(429)).context("while shipping");
    let terminal = anyhow::Error::from(HandlerError::terminal(Status(429))).context("while shipping");
    for error in
        [through_anyhow(plain()).await, through_anyhow(terminal).await, HandlerError::terminal(plain())]
    {
        assert_eq!(error.failure().unwrap().downcast_ref(), Some(&Status(429)), "{error:?}");
        assert!(error.failure().unwrap().downcast_ref::<std::io::Error>().is_none());
    }
}

#[tokio::test]
async fn the_question_mark_converts_common_errors() {
    async fn fail(kind: &str, _: Context) -> Result<(), HandlerError> {
        match kind {
            "io" => Err(std::io::Error::other("reset"))?,
            "boxed" => Err(windlass::error::BoxError::from("reset"))?,
            _ => Err(anyhow::anyhow!("reset"))?,
        }
    }
    for kind in ["io", "boxed", "anyhow"] {
        let error = WithPolicies::new(fail).call(kind).await.unwrap_err();
        assert_eq!(Chain(&error).to_string(), "failed: reset");
    }
}

#[tokio::test]
async fn errors_keep_their_effect_in_anyhow_without_a_context() {
    for (error, name, _) in all_errors() {
        assert_eq!(through_anyhow(error).await.name(), name);
    }
}

#[tokio::test]
async fn an_error_keeps_its_effect_as_a_context_of_anyhow() {
    let delay = std::time::Duration::from_secs(7);
    for context in [HandlerError::terminal("declined"), HandlerError::later(delay)] {
        let error = through_anyhow(anyhow::Error::from(Status(429)).context(context.clone())).await;
        assert_eq!((error.name(), error.retry_after()), (context.name(), context.retry_after()));
    }
}

#[test]
fn an_error_prints_its_message_and_a_chain_prints_it_once() {
    let down = || HandlerError::failed("node is down");
    for (error, text) in [
        (down(), "failed: node is down"),
        (HandlerError::from_error(anyhow::Error::from(down())), "failed: node is down"),
        (HandlerError::terminal("declined"), "failed permanently: declined"),
        (HandlerError::invalid_input("no item"), "invalid payload: no item"),
        (HandlerError::invalid_output("no id"), "invalid output: no id"),
    ] {
        assert_eq!([error.to_string(), Chain(&error).to_string()], [text; 2]);
    }
}

#[tokio::test]
async fn exhausted_retries_print_the_last_error() {
    let fail = async |(): (), _: Context| Err::<(), _>(HandlerError::failed("node is down"));
    let error = WithPolicies::new(fail).retry(2, Backoff::new(Duration::ZERO)).call(()).await.unwrap_err();
    assert!(error.to_string().ends_with(" attempts: failed: node is down"), "{error}");
    assert_eq!(Chain(&error).to_string(), error.to_string());
}

#[test]
fn a_cause_has_each_text_of_an_error_once() {
    let down = || HandlerError::failed("node is down");
    let within = |context| HandlerError::from(anyhow::Error::from(down()).context(context));
    for (error, cause) in [
        (down(), "handler_error: node is down"),
        (within("while shipping"), "handler_error: while shipping: failed: node is down"),
        (within("the charge failed"), "handler_error: the charge failed: node is down"),
        (HandlerError::terminal(down()), "terminal: failed: node is down"),
    ] {
        let Settlement::Nack(nack) = default_on_result::<()>(&Err(error)) else { panic!("{cause}") };
        assert_eq!(nack.cause().to_string(), cause);
    }
}

use std::future::{Ready, pending, ready};
use std::task::{Context as TaskContext, Poll};
use std::time::Duration;

use futures::poll;
use tokio_util::sync::CancellationToken;
use tower::buffer::Buffer;
use tower::timeout::error::Elapsed;
use tower::{Service, ServiceBuilder, service_fn};
use windlass::error::BoxError;
use windlass::handler::{Handler, service, service_with};
use windlass::{Context, Error, ErrorKind, HandlerError, Message};

fn context() -> Context {
    Context::new(Message::new("").with_id("order-7"), CancellationToken::new())
}

async fn hang(_: u32) -> Result<u32, BoxError> {
    pending().await
}

#[tokio::test(start_paused = true)]
async fn a_timeout_layer_limits_the_time() {
    let limited = ServiceBuilder::new().timeout(Duration::from_secs(5)).service(service_fn(hang));
    let result = service(limited).handle(7, context()).await;
    assert!(matches!(result, Err(HandlerError::Timeout { after }) if after.as_secs() == 5), "{result:?}");
}

#[tokio::test]
async fn a_load_shed_layer_rejects_calls() {
    let busy = ServiceBuilder::new().load_shed().concurrency_limit(1).service(service_fn(hang));
    let handler = service(busy);
    let mut first = Box::pin(handler.handle(7, context()));
    assert!(poll!(&mut first).is_pending());
    let second = handler.handle(8, context()).await;
    assert!(matches!(second, Err(HandlerError::BackpressureReject)), "{second:?}");
}

/// A service that is ready at its second poll, for one call, and then fails.
struct Once {
    polls: u32,
}

impl Service<u32> for Once {
    type Response = u32;
    type Error = BoxError;
    type Future = Ready<Result<u32, BoxError>>;

    fn poll_ready(&mut self, cx: &mut TaskContext<'_>) -> Poll<Result<(), BoxError>> {
        self.polls += 1;
        match self.polls {
            1 => {
                cx.waker().wake_by_ref();
                Poll::Pending
            }
            2 => Poll::Ready(Ok(())),
            _ => Poll::Ready(Err("worn out".into())),
        }
    }

    fn call(&mut self, request: u32) -> Self::Future {
        assert_eq!(self.polls, 2, "called before it was ready");
        ready(Ok(request + 1))
    }
}

impl Clone for Once {
    fn clone(&self) -> Self {
        Self { polls: 0 }
    }
}

#[tokio::test]
async fn a_service_is_called_when_it_is_ready() {
    let handler = service(Once { polls: 9 });
    assert_eq!(handler.handle(1, context()).await.unwrap(), 2);
    assert_eq!(handler.handle(2, context()).await.unwrap(), 3, "each call has its own clone");
}

#[tokio::test]
async fn a_buffer_shares_a_service_until_it_fails() {
    let handler = service(Buffer::new(Once { polls: 0 }, 4));
    assert_eq!(handler.handle(1, context()).await.unwrap(), 2);
    for _ in 0..2 {
        let ended = handler.handle(2, context()).await;
        assert!(matches!(ended, Err(HandlerError::NotRunning)), "{ended:?}");
    }
}

#[tokio::test]
async fn a_request_can_contain_the_context_and_errors_keep_their_variant() {
    let refuse = service_fn(|id: String| ready(Err::<(), _>(HandlerError::terminal(id))));
    let handler =
        service_with(refuse, |payload: u32, context| format!("{} {payload}", context.message().id()));
    let error = handler.handle(3, context()).await.unwrap_err();
    assert_eq!((error.name(), error.failure().unwrap().to_string()), ("terminal", "order-7 3".into()));
}

#[tokio::test]
async fn a_timeout_behind_an_error_does_not_change_its_variant() {
    let charge = service_fn(|_: u32| {
        let timeout = Error::new(ErrorKind::Other, "charge").with_source(Elapsed::new());
        ready(Err::<(), _>(HandlerError::terminal(timeout)))
    });
    let error = service(charge).handle(7, context()).await.unwrap_err();
    assert_eq!(error.name(), "terminal");
}

async fn parse(text: &'static str) -> anyhow::Result<u32> {
    Ok(text.parse()?)
}

#[tokio::test]
async fn the_type_of_an_anyhow_error_behind_a_layer_is_found_after_a_conversion_or_with_a_context() {
    async fn is_found(handler: impl Handler<&'static str, Output = u32>) -> bool {
        let error = handler.handle("seven", context()).await.unwrap_err();
        error.failure().unwrap().downcast_ref::<std::num::ParseIntError>().is_some()
    }
    let layers = ServiceBuilder::new().load_shed().timeout(Duration::from_secs(5));

    assert!(is_found(service(layers.clone().map_err(HandlerError::from).service_fn(parse))).await);
    assert!(
        is_found(service(
            layers.clone().map_err(|error: anyhow::Error| error.context("parse")).service_fn(parse)
        ))
        .await
    );
    assert!(!is_found(service(layers.service_fn(parse))).await);
}

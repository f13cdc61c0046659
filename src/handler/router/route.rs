//! One route, without the types of its payload and its handler.

use futures::future::BoxFuture;

use super::envelope::Envelope;
use crate::error::BoxError;
use crate::handler::route_policy::RoutePolicy;
use crate::handler::{Context, Decoder, Handler, HandlerError, WithState};

/// The handler of a route: any [`Handler`], or an async function of the state `S`, the payload `T` and the context.
///
/// `O` is its output. The compiler infers `M`, which keeps the two cases apart.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a handler for a route of this router",
    label = "not a handler for this route",
    note = "a route is an `async fn(payload: T, context: Context) -> Result<O, E>`, optionally with the router's state as its first parameter",
    note = "the state of this router is `{S}`; set it with `with_state` before the route",
    note = "with a typed queue or a codec, `T` must be its payload",
    note = "all routes of a router have the same `O`; for a route that returns a `Forward`, wrap it in `Forward::with`",
    note = "`E` must be an error that is `Send + Sync`, such as `HandlerError`, `anyhow::Error` or `Box<dyn Error + Send + Sync>`"
)]
pub trait IntoHandler<S, T, O, M> {
    #[doc(hidden)]
    type Handler: Handler<T, Output = O>;

    #[doc(hidden)]
    fn into_handler(self, state: &S) -> Self::Handler;

    #[doc(hidden)]
    fn policy(&self) -> Option<RoutePolicy> {
        None
    }
}

#[diagnostic::do_not_recommend]
impl<S, T, O, H: Handler<T, Output = O>> IntoHandler<S, T, O, ()> for H {
    type Handler = H;

    fn into_handler(self, _: &S) -> H {
        self
    }
}

#[diagnostic::do_not_recommend]
impl<S, T, O, F, Fut, E> IntoHandler<S, T, O, (S,)> for F
where
    S: Clone + Send + Sync + 'static,
    F: Fn(S, T, Context) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<O, E>> + Send,
    T: Send,
    O: Send + 'static,
    E: Into<BoxError> + 'static,
{
    type Handler = WithState<S, F>;

    fn into_handler(self, state: &S) -> WithState<S, F> {
        WithState::new(state.clone(), self)
    }
}

pub(super) trait Call<O>: Send + Sync {
    fn call<'a>(
        &'a self,
        context: Context,
        envelope: Option<&'a Envelope>,
    ) -> BoxFuture<'a, Result<O, HandlerError>>;
}

pub(super) struct Decoding<T, H> {
    pub(super) decoder: Decoder<T>,
    pub(super) handler: H,
}

impl<T: Send + 'static, H: Handler<T>> Call<H::Output> for Decoding<T, H> {
    fn call<'a>(
        &'a self,
        context: Context,
        envelope: Option<&'a Envelope>,
    ) -> BoxFuture<'a, Result<H::Output, HandlerError>> {
        Box::pin(async move {
            context.set_handled(false);
            let data = match envelope {
                Some(envelope) => envelope.open(context.message()).map_err(HandlerError::invalid_input)?,
                None => None,
            };
            let decoded = self.decoder.decode(data.as_deref().unwrap_or(context.message())).await;
            let payload = self.decoder.unless_expired(decoded, &context)?;
            context.set_handled(true);
            self.handler.handle_owned(payload, context).await
        })
    }
}

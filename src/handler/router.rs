//! One queue with several kinds of message, each with its own payload type and handler.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> windlass::Result<()> {
//! # #[derive(Clone)]
//! # struct Pool;
//! # #[derive(serde::Serialize, serde::Deserialize)]
//! # struct Created { order: u64 }
//! # #[derive(serde::Deserialize)]
//! # struct Cancelled { order: u64 }
//! # let (broker, pool) = (windlass::open("memory:").await?, Pool);
//! # broker.create_queue("orders").await?;
//! use windlass::{Context, HandlerError, Queue, QueueConsumer, Router};
//!
//! const CREATED: Queue<Created> = Queue::new("orders").with_kind("order.created");
//!
//! async fn created(pool: Pool, event: Created, _: Context) -> Result<(), HandlerError> { Ok(()) }
//! async fn cancelled(event: Cancelled, _: Context) -> Result<(), HandlerError> { Ok(()) }
//!
//! let router = Router::new().with_state(pool).route_for(&CREATED, created).route("order.cancelled", cancelled);
//! let consumer = QueueConsumer::new(broker.source("orders").await?, router).start()?;
//!
//! broker.send(&CREATED, &Created { order: 7 }).await?;
//! # consumer.stop().await;
//! # Ok(())
//! # }
//! ```
//!
//! Choose where the kind is. [Other producers](crate::guide::reference::producers) has a line of code for Spring, Celery and others.
//!
//! | router | kind |
//! |---|---|
//! | [`Router::new`] | the [published](crate::Message::with_kind) kind, the `type` of AMQP, the name of a job, or else the routing key or subject |
//! | [`Router::by_routing_key`] | the routing key or subject, also if the message has a `type`; on Kafka, the topic |
//! | [`Router::by_header`], [`Router::by_field`] | a header, or a field of the JSON body |
//! | [`Router::by_cloud_events`] | the `type` of a CloudEvent, whose `data` is the payload |
//! | `Router::by_record_name` | the full name of an Avro record |
//! | [`Router::by`] | the result of your function |
//!
//! With `by` and `by_*`, the published kind counts only if your rule finds no kind at all. It never replaces a kind that has
//! no route, because some frameworks copy all headers from a message to their reply.
//!
//! **An unknown kind** may be meant for the next version of your service. So its messages are postponed, and keep their
//! attempt. Ten minutes after this process first saw the kind, they are dead-lettered with the cause `unknown_kind`. Use
//! [`fallback`](Router::fallback) to handle such messages instead, or [`ignore_unknown`](Router::ignore_unknown) to delete them.
//!
//! - The ten minutes start again if no message of the kind has arrived for an hour.
//! - Later messages of the same key overtake a postponed one, unless the consumer [keeps their order](crate::guide::ordering).
//! - SQS and NATS count each delivery as an attempt, so a postponed message can lose up to three retries.
//!
//! Events, metrics and dead letters show the kind.

mod cloud_events;
mod kinds;
#[cfg(feature = "confluent-avro")]
mod record_name;

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;

pub use crate::handler::routes::Undecoded;

use self::kinds::KindLookup;
use crate::codec::field::find;
use crate::codec::queue::Queue;
use crate::codec::{Codec, json_of, refuse_spring_batch};
use crate::error::BoxError;
use crate::handler::retry_policy::RetryPolicy;
use crate::handler::routes::{FindRoute, RoutePolicy, Routes, cut_kind};
use crate::handler::unknown_kinds::UnknownKinds;
use crate::handler::{Context, Decoder, Handler, HandlerError, WithState, guarded};
use crate::message::Message;

/// A handler that passes each message to the route for its kind. The [module](self) has an example.
///
/// `S` is the [state](Self::with_state). `O` is the output, which all routes have in common. If it is a
/// [`Forward`](crate::handler::Forward), wrap the router in [`Forward::with`](crate::handler::Forward::with).
///
/// A [`Route`] gives one kind its own retry policy and timeout. A route can also have further
/// [policies](crate::handler::WithPolicies). While its circuit breaker is open, its messages wait in the broker, and the other
/// routes go on. They also pass the messages that wait for its [concurrency limit](crate::handler::WithPolicies::concurrency).
#[must_use]
pub struct Router<S = (), O = ()> {
    state: S,
    rule: Arc<Rule>,
    /// Fetches what the rule needs to read a message. Its errors count like those of a codec.
    lookup: Option<Decoder<()>>,
    routes: Arc<Routes>,
    /// The route with the number `n` in `routes` is at the index `n - 1`.
    calls: Vec<Box<dyn Call<O>>>,
    fallback: Option<Box<dyn Call<O>>>,
    envelope: Option<Envelope>,
    unknown: UnknownKinds,
    /// Returns the output for an unknown kind, if those are ignored.
    ignore: Option<fn() -> O>,
}

impl<O> Router<(), O> {
    /// Creates a router that takes the [published](Message::with_kind) kind, or else the broker's own field.
    ///
    /// That field is the first of: the `type` on RabbitMQ, the name of a BullMQ job, the `detail-type` of EventBridge, the
    /// routing key on RabbitMQ, and the subject on NATS.
    pub fn new() -> Self {
        Self::with_rule(kinds::of_broker)
    }

    /// Creates a router that takes the kind from the routing key on RabbitMQ, the subject on NATS, or the topic on Kafka.
    ///
    /// A retry or a redrive on Kafka has the topic of its first record.
    pub fn by_routing_key() -> Self {
        Self::with_rule(kinds::of_route)
    }

    /// Creates a router that takes the kind from a header of any type. Its name may differ in case.
    ///
    /// If the header is a list, the kind is its first element that has a route.
    pub fn by_header(name: impl Into<String>) -> Self {
        let name = name.into();
        Self::with_rule(move |message| kinds::of_header(message, &name))
    }

    /// Creates a router that takes the kind from a field of the JSON body, such as `type` or `Records.0.eventName`.
    ///
    /// If the field is an array, the kind is its first element that has a route. The payload is the whole body, unless you
    /// set [`payload_field`](Self::payload_field).
    pub fn by_field(path: impl Into<String>) -> Self {
        let path = path.into();
        Self::with_rule(move |message| kinds::of_field(message, &path))
    }

    /// Creates a router for [CloudEvents](https://cloudevents.io), in binary mode or as JSON. The kind is the `type` of the
    /// event, and the payload is its data.
    pub fn by_cloud_events() -> Self {
        Self { envelope: Some(Envelope::CloudEvent), ..Self::with_rule(kinds::of_cloud_event) }
    }

    /// Creates a router that takes the kind from a function.
    ///
    /// ```
    /// // `order.created.7` has the kind `order.created`.
    /// let router: windlass::Router =
    ///     windlass::Router::by(|message| Some(message.route()?.key.rsplit_once('.')?.0.to_owned()));
    /// ```
    pub fn by<K: Into<String>>(kind: impl Fn(&Message) -> Option<K> + Send + Sync + 'static) -> Self {
        Self::with_rule(move |message| kinds::of_function(message, kind(message).map(Into::into)))
    }

    fn with_rule(read: impl Fn(&Message) -> KindLookup<'_> + Send + Sync + 'static) -> Self {
        let rule = Arc::new(Rule::new(read));
        Self {
            state: (),
            routes: Arc::new(Routes::new(Arc::<Rule>::clone(&rule))),
            rule,
            lookup: None,
            calls: Vec::new(),
            fallback: None,
            envelope: None,
            unknown: UnknownKinds::new("add a `route`, a `fallback` or `ignore_unknown`"),
            ignore: None,
        }
    }
}

impl<S, O: Send + 'static> Router<S, O> {
    /// Sets the state for the routes that follow. A function that has it as its first argument gets a clone with each call.
    pub fn with_state<State: Clone>(self, state: State) -> Router<State, O> {
        let Self { rule, lookup, routes, calls, fallback, envelope, unknown, ignore, .. } = self;
        Router { state, rule, lookup, routes, calls, fallback, envelope, unknown, ignore }
    }

    /// Adds the handler for a kind with a JSON payload. A consumer refuses to start if a kind has two, or is a pattern
    /// such as `order.*`. To give several keys one kind, use [`by`](Self::by).
    ///
    /// `handler` is any [`Handler`], or an async function of the state, the payload and the context.
    pub fn route<T, M>(self, kind: impl Into<String>, handler: impl IntoHandler<S, T, O, M>) -> Self
    where
        T: serde::de::DeserializeOwned + Send + 'static,
    {
        self.add(Some(kind.into()), Decoder::json(), handler)
    }

    /// Adds the handler for the [kind](Queue::with_kind) of a typed queue, with its codec. A handler for another payload does
    /// not compile. A consumer refuses to start if the queue has no kind.
    ///
    /// ```
    /// use windlass::{Context, HandlerError, Queue, Router};
    ///
    /// const PAID: Queue<u64> = Queue::new("orders").with_kind("order.paid");
    ///
    /// async fn paid(order: u64, _: Context) -> Result<(), HandlerError> { Ok(()) }
    ///
    /// let router = Router::new().route_for(&PAID, paid);
    /// ```
    pub fn route_for<T: Send + 'static, C: Codec<T> + Clone, M>(
        mut self,
        queue: &Queue<T, C>,
        handler: impl IntoHandler<S, T, O, M>,
    ) -> Self {
        let Some(kind) = queue.queue_kind() else {
            let text = format!(
                "the typed queue {:?} has no kind to route by; add `with_kind` to its definition",
                queue.name()
            );
            Arc::make_mut(&mut self.routes).missing_kind = Some(text);
            return self;
        };
        self.route_with_codec(kind, queue.clone(), handler)
    }

    /// Like [`route`](Self::route), with another codec.
    pub fn route_with_codec<T: Send + 'static, M>(
        self,
        kind: impl Into<String>,
        codec: impl Codec<T>,
        handler: impl IntoHandler<S, T, O, M>,
    ) -> Self {
        self.add(Some(kind.into()), Decoder::new(codec), handler)
    }

    /// Sets the handler for messages with an unknown kind, or with none. Its payload is the [`Message`].
    ///
    /// Without a fallback, a message that has no kind is dead-lettered at once.
    pub fn fallback<M>(self, handler: impl IntoHandler<S, Message, O, M>) -> Self {
        self.add(None, Decoder::Immediate(|message| Ok(message.clone())), handler)
    }

    /// Acks messages with an unknown kind, which deletes them. For a topic that carries more than this service needs.
    ///
    /// The log names each such kind once. A message is not ignored if no producer has set its kind, as after a plain
    /// [`publish`](crate::Broker::publish).
    pub fn ignore_unknown(mut self) -> Self
    where
        O: Default,
    {
        self.ignore = Some(O::default);
        self
    }

    /// Passes only this field of the JSON body to the routes, such as `data` or `Records.0.s3`. For a producer that wraps
    /// its payloads in an envelope.
    ///
    /// The context, the fallback and dead letters have the whole message. If the published kind fills in for your rule,
    /// the message has no envelope, so its payload is the whole body.
    pub fn payload_field(mut self, path: impl Into<String>) -> Self {
        self.envelope = Some(Envelope::Field(path.into()));
        self
    }

    fn add<T: Send + 'static, M>(
        mut self,
        kind: Option<String>,
        decoder: Decoder<T>,
        handler: impl IntoHandler<S, T, O, M>,
    ) -> Self {
        let routes = Arc::make_mut(&mut self.routes);
        let policy = handler.policy().map(Arc::new);
        let handler = handler.into_handler(&self.state);
        routes.policies.extend(policy.clone());
        if let Some(nested) = handler.routes() {
            routes.policies.extend(nested.policies.iter().cloned());
            routes.missing_kind = nested.missing_kind.clone().or(routes.missing_kind.take());
        }
        match &kind {
            Some(kind) => {
                routes.add(kind.as_str().into(), handler.handler_name(), handler.concurrency_limit())
            }
            None => routes.set_fallback(handler.handler_name(), handler.concurrency_limit()),
        }
        let call: Box<dyn Call<O>> = Box::new(Decoding { decoder, handler });
        let call = policy.into_iter().fold(call, |call, policy| Box::new(WithPolicy(call, policy)));
        match kind {
            Some(_) => self.calls.push(call),
            None => self.fallback = Some(call),
        }
        self
    }

    fn call(&self, route: usize, context: Context) -> BoxFuture<'_, Result<O, HandlerError>> {
        let envelope = self.envelope.as_ref().filter(|_| !self.rule.is_filled_in(context.message()));
        self.calls[route - 1].call(context, envelope)
    }

    /// Handles a message whose route no consumer has found.
    async fn find_and_call(&self, context: Context) -> Result<O, HandlerError> {
        context.set_handled(false);
        let message = context.message();
        if let Some(lookup) = &self.lookup {
            lookup.decode(message).await?;
        }
        let kind = match self.rule.choose(&self.routes, message, self.rule.read(message)) {
            Choice::Route(route) => return self.call(route, context).await,
            // A batch has the kind of its first message, and the others may have a route.
            Choice::Unknown(kind) => refuse_spring_batch(message).map(|()| kind),
            Choice::NoKind(reason) => Err(reason),
        };
        match (kind, self.ignore, &self.fallback) {
            (Ok(kind), Some(output), _) => {
                self.unknown.ignore(&kind, context.occurrence());
                Ok(output())
            }
            (_, _, Some(fallback)) => fallback.call(context, None).await,
            (Ok(kind), None, None) => Err(self.unknown.refuse(&kind, context.occurrence())),
            (Err(reason), _, None) => Err(HandlerError::invalid_input(reason)),
        }
    }
}

impl<O> Default for Router<(), O> {
    fn default() -> Self {
        Self::new()
    }
}

#[diagnostic::do_not_recommend]
impl<S: Send + Sync + 'static, O: Send + 'static> Handler<Undecoded> for Router<S, O> {
    type Output = O;

    // No `async fn`, because each layer of futures would copy the context.
    fn handle(&self, _: Undecoded, context: Context) -> impl Future<Output = Result<O, HandlerError>> + Send {
        match context.route().and_then(|found| self.routes.recall(found)) {
            Some(route) => self.call(route, context),
            None => Box::pin(self.find_and_call(context)),
        }
    }

    fn routes(&self) -> Option<Arc<Routes>> {
        Some(Arc::clone(&self.routes))
    }
}

impl<S, O> fmt::Debug for Router<S, O> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Router").field("kinds", &self.routes).finish_non_exhaustive()
    }
}

/// The handler of a route, with settings that replace those of the consumer for its kind.
///
/// ```
/// use std::time::Duration;
/// use windlass::consumer::RetryPolicy;
/// use windlass::router::Route;
/// use windlass::{Context, HandlerError, Router};
///
/// async fn send_code(phone: String, _: Context) -> Result<(), HandlerError> { Ok(()) }
/// async fn export(account: u64, _: Context) -> Result<(), HandlerError> { Ok(()) }
///
/// let twice = RetryPolicy::delays([1, 5].map(Duration::from_secs));
/// let router = Router::new()
///     .route("login.code", Route::new(send_code).retry_policy(twice))
///     .route("export", Route::new(export).timeout(Duration::from_hours(2)));
/// ```
///
/// If the handler is another router, the settings apply to those of its routes that have none of their own.
#[must_use]
pub struct Route<H> {
    handler: H,
    policy: RoutePolicy,
}

impl<H> Route<H> {
    /// Wraps anything that [`Router::route`] takes as a handler.
    pub fn new(handler: H) -> Self {
        Self { handler, policy: RoutePolicy::default() }
    }

    /// Sets the number and the delays of retries. Default: the [policy](crate::QueueConsumer::retry_policy) of the consumer.
    pub fn retry_policy(mut self, policy: RetryPolicy) -> Self {
        self.policy.retries = Some(policy);
        self
    }

    /// Sets the timeout for each call, which may be shorter or longer than that of the consumer. Default: the
    /// [timeout](crate::QueueConsumer::timeout) of the consumer.
    pub fn timeout(mut self, limit: Duration) -> Self {
        self.policy.timeout = Some(limit);
        self
    }
}

impl<H> fmt::Debug for Route<H> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RoutePolicy { retries, timeout } = &self.policy;
        f.debug_struct("Route")
            .field("retry_policy", retries)
            .field("timeout", timeout)
            .finish_non_exhaustive()
    }
}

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

#[diagnostic::do_not_recommend]
impl<S, T, O, M, H: IntoHandler<S, T, O, M>> IntoHandler<S, T, O, Route<M>> for Route<H> {
    type Handler = H::Handler;

    fn into_handler(self, state: &S) -> H::Handler {
        self.handler.into_handler(state)
    }

    fn policy(&self) -> Option<RoutePolicy> {
        Some(self.handler.policy().unwrap_or_default().within(&self.policy))
    }
}

/// One route, without the types of its payload and its handler.
trait Call<O>: Send + Sync {
    fn call<'a>(
        &'a self,
        context: Context,
        envelope: Option<&'a Envelope>,
    ) -> BoxFuture<'a, Result<O, HandlerError>>;
}

/// A route that opens the envelope, decodes the payload, and calls its handler.
struct Decoding<T, H> {
    decoder: Decoder<T>,
    handler: H,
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

/// A call that enforces its own timeout, and tells the consumer about its policy.
struct WithPolicy<O>(Box<dyn Call<O>>, Arc<RoutePolicy>);

impl<O: Send> Call<O> for WithPolicy<O> {
    fn call<'a>(
        &'a self,
        context: Context,
        envelope: Option<&'a Envelope>,
    ) -> BoxFuture<'a, Result<O, HandlerError>> {
        let Self(call, policy) = self;
        context.record().note_route_policy(policy);
        if policy.timeout.is_none() {
            return call.call(context, envelope);
        }
        Box::pin(async move {
            let context = context.child();
            // A route of a nested router can note its own timeout during the call, which then replaces this one.
            let has_inner_timeout = || context.record().route_timeout() != policy.timeout;
            let start = || call.call(context.clone(), envelope);
            guarded(start, policy.timeout, &**context.clock(), has_inner_timeout, || context.token().cancel())
                .await
        })
    }
}

type Read = dyn Fn(&Message) -> KindLookup<'_> + Send + Sync;

/// Chooses the route of a message from the program's rule, and from the header `windlass-kind` if that finds no kind.
struct Rule {
    read: Box<Read>,
}

enum Choice<'a> {
    Route(usize),
    /// A producer has set this kind, which has no route.
    Unknown(Cow<'a, str>),
    /// The reason why the message has no kind.
    NoKind(BoxError),
}

impl Rule {
    fn new(read: impl Fn(&Message) -> KindLookup<'_> + Send + Sync + 'static) -> Self {
        Self { read: Box::new(read) }
    }

    #[inline]
    fn read<'a>(&self, message: &'a Message) -> KindLookup<'a> {
        (self.read)(message)
    }

    /// Returns true if the message has its kind from `with_kind` alone, and so is not in the format that the rule expects.
    fn is_filled_in(&self, message: &Message) -> bool {
        message.kind().is_some() && matches!(self.read(message), KindLookup::Missing(_))
    }

    #[inline]
    fn choose<'a>(&self, routes: &Routes, message: &'a Message, reading: KindLookup<'a>) -> Choice<'a> {
        let route = match &reading {
            KindLookup::Kind(text) | KindLookup::Placeholder { text, .. } => routes.number(text),
            KindLookup::Kinds(kinds) => kinds.iter().find_map(|kind| routes.number(kind)),
            KindLookup::Missing(_) | KindLookup::Unreadable(_) => None,
        };
        route.map_or_else(|| Self::fill_in(routes, message, reading), Choice::Route)
    }

    /// Decides on a message for which the rule has found no route.
    fn fill_in<'a>(routes: &Routes, message: &'a Message, reading: KindLookup<'a>) -> Choice<'a> {
        match reading {
            KindLookup::Kind(kind) => Choice::Unknown(kind),
            KindLookup::Kinds(kinds) => Choice::Unknown(kinds.into_iter().next().unwrap_or_default().into()),
            KindLookup::Placeholder { reason, .. } | KindLookup::Missing(reason) => {
                let published = message.kind();
                match (published.and_then(|kind| routes.number(kind)), published) {
                    (Some(route), _) => Choice::Route(route),
                    (None, None | Some("")) => Choice::NoKind(reason),
                    (None, Some(kind)) => Choice::Unknown(kind.into()),
                }
            }
            // The hidden kind may differ from `windlass-kind`, so that header can neither route nor delete the message.
            KindLookup::Unreadable(reason) => Choice::NoKind(reason),
        }
    }
}

impl FindRoute for Rule {
    fn find_route(&self, routes: &Routes, message: &Message) -> (usize, Option<Arc<str>>) {
        match self.choose(routes, message, self.read(message)) {
            Choice::Route(route) => (route, None),
            Choice::Unknown(kind) => (Routes::OTHER, Some(cut_kind(&kind).into())),
            Choice::NoKind(_) => (Routes::OTHER, None),
        }
    }
}

/// The wrapper in which a producer has sent the payload.
enum Envelope {
    CloudEvent,
    /// A JSON body with the payload at this path.
    Field(String),
}

impl Envelope {
    /// Returns a message whose body is the payload. `None` if the body is the payload already.
    fn open(&self, message: &Message) -> Result<Option<Box<Message>>, BoxError> {
        let path = match self {
            Self::CloudEvent => return cloud_events::data(message),
            Self::Field(_) if message.is_tombstone() => return Ok(None),
            Self::Field(path) => path,
        };
        let json = json_of(message)?;
        let payload = find(&json, path)?.ok_or_else(|| {
            format!("the payload field `{path}` is missing or null; check `payload_field` on the router")
        })?;
        let opened =
            message.clone().with_body(payload.get().to_owned()).with_content_type("application/json");
        Ok(Some(Box::new(opened.with_content_encoding("identity"))))
    }
}

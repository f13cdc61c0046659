//! The settings that consumers and streams have, their checks, and the start.

use std::collections::HashSet;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::call::Caller;
use super::callee::Callee;
use super::control::{Control, LOG, Program};
use super::event::ConsumerEvent;
use super::handle::ConsumerHandle;
use super::keys::KeyOf;
use super::limits::{check_concurrency, check_rate_limit, invalid};
use super::on_result::OnResult;
#[cfg(feature = "crash-test")]
use super::probe::{self, Probed, ProbedConsumer};
use super::retry_limits::check_retries;
use super::scheduler::{Order, RateLimit, Rules};
use super::{clocked, supervisor};
use crate::broker::SharedLimit;
use crate::clock::tracked;
use crate::codec::queue::is_dead_letter_queue;
use crate::error::Result;
use crate::handler::retry_policy::RetryPolicy;
use crate::handler::{CircuitBreaker, Observer, Routes};
use crate::source::crashes::MAX_DELIVERIES;
use crate::source::{
    MessageSource, Prefetch, Reader, SourceState, adapt, describe, engine_state, key_facts, tell_engine,
};

/// The longest wait of a message for its key if there is no lease to renew. Such brokers limit the time of a delivery,
/// typically to 30 minutes, and count a longer one against the message.
const LONGEST_UNLEASED_WAIT: Duration = Duration::from_secs(15 * 60);

/// The limits for batches. A batch must start before its messages return to the queue.
const LARGEST_BATCH: usize = 10_000;
const LONGEST_BATCH_WAIT: Duration = Duration::from_secs(10 * 60);

const START: &str = "start consumer";

pub(super) struct Settings {
    pub(super) source: Arc<dyn MessageSource>,
    /// True for a stream.
    pub(super) is_loop: bool,
    pub(super) handler_name: Arc<str>,
    /// The circuit breakers inside of the handler.
    pub(super) breakers: Vec<CircuitBreaker>,
    pub(super) routes: Option<Arc<Routes>>,
    /// `None` for the default mapping.
    pub(super) on_result: Option<OnResult>,
    /// True if `on_result` would get a `Forward` that nothing has published.
    pub(super) returns_forward: bool,
    pub(super) on_event: Vec<Observer<ConsumerEvent>>,
    pub(super) max_concurrent: usize,
    pub(super) rate_limit: Option<RateLimit>,
    pub(super) shared_limits: Vec<SharedLimit>,
    pub(super) timeout: Option<Duration>,
    pub(super) batch_size: usize,
    pub(super) batch_wait: Duration,
    pub(super) retry_policy: RetryPolicy,
    pub(super) drain_timeout: Duration,
    pub(super) idle_timeout: Option<Duration>,
    pub(super) readiness: Option<watch::Receiver<bool>>,
    pub(super) circuit_breaker: Option<CircuitBreaker>,
    pub(super) limits_deliveries: bool,
    pub(super) ordered_by: Option<KeyOf>,
    /// All calls of `max_per_key`. Only one is valid, but dropping a limit silently would be worse than an error.
    pub(super) per_key: Vec<(usize, KeyOf)>,
    /// The handles of schedules, which stop when they are dropped.
    pub(super) schedules: Vec<Box<dyn Send + Sync>>,
    pub(super) max_prefetch: usize,
    pub(super) max_prefetch_bytes: usize,
}

impl Settings {
    pub(super) fn new(source: Arc<dyn MessageSource>, handler_name: Arc<str>) -> Self {
        Self {
            source,
            is_loop: false,
            handler_name,
            breakers: Vec::new(),
            routes: None,
            on_result: None,
            returns_forward: false,
            on_event: Vec::new(),
            max_concurrent: 1,
            rate_limit: None,
            shared_limits: Vec::new(),
            timeout: None,
            batch_size: 1,
            batch_wait: Duration::ZERO,
            retry_policy: RetryPolicy::default(),
            drain_timeout: Duration::from_secs(10),
            idle_timeout: None,
            readiness: None,
            circuit_breaker: None,
            limits_deliveries: true,
            ordered_by: None,
            per_key: Vec::new(),
            schedules: Vec::new(),
            max_prefetch: Prefetch::DEFAULT_MAX,
            max_prefetch_bytes: Prefetch::default().bytes,
        }
    }

    /// Returns the settings of a stream, with the prefetch limits that the program has given to its source.
    pub(super) fn for_loop(source: Arc<dyn MessageSource>) -> Self {
        let Prefetch { messages, bytes, of_single_consumer, .. } = SourceState::of(&*source).prefetch;
        let messages = of_single_consumer.or(Some(messages).filter(|messages| *messages < usize::MAX));
        Self {
            is_loop: true,
            max_prefetch: messages.unwrap_or(Prefetch::DEFAULT_MAX),
            max_prefetch_bytes: bytes,
            ..Self::new(source, "".into())
        }
    }

    /// Tells the source who reads it. Returns the state for that reader, and its function for keys.
    pub(super) fn connect(mut self) -> (Arc<Control>, Option<KeyOf>) {
        let source = SourceState::of(&*self.source);
        if source.keys.is_left_to_consumer {
            self.ordered_by.get_or_insert(KeyOf::Own);
        }
        let mut rules = self.rules(&source);
        describe(&*self.source, |state| {
            state.handler_name = (!self.is_loop).then(|| Arc::clone(&self.handler_name));
        });
        tell_engine(&*self.source, rules.reader);
        // A stream without keys holds no backlog, so the limits of its program stay as they are.
        let sets_limits = !self.is_loop || rules.order != Order::None;
        if sets_limits && !self.source.set_prefetch(rules.prefetch(0)) {
            (rules.max_waiting, rules.longest_wait) = (0, None);
        }
        let key_of = self.per_key.pop().map(|(_, key_of)| key_of).or(self.ordered_by.take());
        let Self { source, handler_name, routes, retry_policy, readiness, breakers, on_event, .. } = self;
        let program = Program { source, handler_name, routes, retry_policy, readiness, breakers, on_event };
        (Control::new(program, rules), key_of)
    }

    /// Starts a consumer.
    pub(super) fn start(mut self, handler: Box<dyn Callee>) -> Result<ConsumerHandle> {
        self.check()?;
        self.source = adapt(self.source);
        self.breakers.extend(self.circuit_breaker.clone());
        let (circuit_breaker, on_result) = (self.circuit_breaker.take(), self.on_result.take());
        let (mut shared_limits, schedules) = (take(&mut self.shared_limits), take(&mut self.schedules));
        let policies = Vec::from_iter(self.retry_policies().cloned());
        let Self { rate_limit, drain_timeout, .. } = self;
        let (control, key_of) = self.connect();
        control.update(|state, _| {
            state.scheduler.limit_routes(control.routes.as_ref().map_or(&[], |routes| &routes.limits));
            state.scheduler.rates.set_own(rate_limit);
            state.scheduler.rates.shared = SharedLimit::permits(&mut shared_limits);
        });
        log_start(&control);
        policies.iter().for_each(|policy| check_retries(&*control.source, policy));
        #[cfg(feature = "crash-test")]
        let (handler, key_of) = attach_probe(&control, handler, key_of, control.rules.per_key == 1);
        let handler = clocked::attach(&control, handler);
        let caller = Caller { control: Arc::clone(&control), handler, circuit_breaker, on_result };
        let supervisor = supervisor::run(caller, key_of, shared_limits, schedules, drain_timeout);
        tokio::spawn(tracked(&*control.clock, supervisor));
        Ok(ConsumerHandle::new(control))
    }

    /// Returns the retry policy of the consumer, and those of its routes.
    fn retry_policies(&self) -> impl Iterator<Item = &RetryPolicy> {
        let of_routes = self.routes.iter().flat_map(|routes| &routes.policies);
        of_routes.filter_map(|route| route.retries.as_ref()).chain([&self.retry_policy])
    }

    /// Returns the timeout of the consumer, and those of its routes.
    fn timeouts(&self) -> impl Iterator<Item = Duration> {
        let of_routes = self.routes.iter().flat_map(|routes| &routes.policies);
        of_routes.filter_map(|route| route.timeout).chain(self.timeout)
    }

    /// Returns the number of limits for keys.
    fn keys(&self) -> usize {
        self.per_key.len() + usize::from(self.ordered_by.is_some())
    }

    /// Returns a name that several shared limits have.
    fn repeated_limit(&self) -> Option<&str> {
        let mut names = HashSet::new();
        self.shared_limits.iter().map(SharedLimit::name).find(|name| !names.insert(*name))
    }

    fn check(&self) -> Result<()> {
        check_concurrency(START, self.max_concurrent)?;
        self.rate_limit.iter().try_for_each(|limit| check_rate_limit(START, *limit))?;
        let text = if self.retry_policies().any(RetryPolicy::has_zero_delay) {
            "the retry policy has a zero delay; use at least 1 ms".to_owned()
        } else if let Some(mistake) = self.routes.as_ref().and_then(|routes| routes.mistake()) {
            mistake.to_owned()
        } else if self.returns_forward {
            "the handler returns a `Forward`, whose messages would never be published; wrap the handler in \
             `Forward::with(broker, handler)`"
                .to_owned()
        } else if self.timeouts().any(|limit| limit.is_zero()) {
            "`timeout` is 0, so every handler call would time out; use at least 1 ms".to_owned()
        } else if self.idle_timeout.is_some_and(|timeout| timeout.is_zero()) {
            "`stop_when_idle` is 0, so the consumer could stop before its first message; use a few seconds"
                .to_owned()
        } else if !self.per_key.is_empty() && key_facts(&*self.source).is_left_to_consumer {
            "`max_per_key` would break the order of this keyed queue, because on this broker the consumer keeps \
             it, and has only one key for each message; remove `max_per_key`, or replace it with `ordered_by`"
                .to_owned()
        } else if let Some(name) = self.repeated_limit() {
            format!("two shared limits are both named {name:?}; give each a unique name")
        } else if self.keys() > 1 {
            "the consumer has more than one key function; keep only one call of `ordered_by` or `max_per_key`"
                .to_owned()
        } else if self.per_key.iter().any(|(max, _)| *max == 0) {
            "`max_per_key` is 0, so no message with a key could start; use at least 1".to_owned()
        } else if !(1..=LARGEST_BATCH).contains(&self.batch_size) {
            format!("`max_batch_size` is {}; use 1 to {LARGEST_BATCH}", self.batch_size)
        } else if self.batch_wait > LONGEST_BATCH_WAIT {
            format!("`max_batch_wait` is {:?}; use at most 10 minutes", self.batch_wait)
        } else {
            return Ok(());
        };
        Err(invalid(START, text))
    }

    fn rules(&self, source: &SourceState) -> Rules {
        let (capabilities, per_key) =
            (self.source.capabilities(), self.per_key.first().map_or(1, |(max, _)| *max));
        let rules = Rules {
            concurrency: self.max_concurrent,
            batch_size: self.batch_size,
            batch_wait: self.batch_wait,
            max_waiting: self.max_prefetch,
            max_waiting_bytes: self.max_prefetch_bytes,
            longest_wait: capabilities.lease.is_none().then_some(LONGEST_UNLEASED_WAIT),
            fixed_prefetch: None,
            order: match self.ordered_by {
                Some(_) => Order::ByKeyThroughRetries,
                None if self.per_key.is_empty() => Order::None,
                None => Order::ByKey,
            },
            retry_limits: source.retry_limits,
            reader: Reader {
                is_loop: self.is_loop,
                // A loop has no `timeout`, so only the broker can end its hold on a message.
                keeps_deliveries: !self.is_loop,
                call_timeout: self.timeouts().max(),
                counts_crashes: self.limits_deliveries,
                is_ordered_by_key: matches!(self.ordered_by, Some(KeyOf::Own)),
                retries_in_place: self.ordered_by.is_some(),
                is_behind_wrapper: false,
            },
            is_sequential: self.is_loop && source.has_order(),
            per_key,
            is_partitioned: capabilities.partitioned,
            has_exact_attempts: capabilities.exact_attempts,
            has_engine: engine_state(&*self.source).is_some(),
            idle_timeout: self.idle_timeout,
            call_timeout: self.timeout,
            // The dead letters of a dead-letter queue stay in it.
            limits_deliveries: self.limits_deliveries && !is_dead_letter_queue(self.source.queue_name()),
            max_deliveries: self.retry_policies().map(RetryPolicy::attempts).fold(MAX_DELIVERIES, u32::max),
        };
        if !source.is_keyed_by_single_consumer() {
            return rules;
        }
        Rules {
            fixed_prefetch: Some(Prefetch::for_single_consumer(self.max_prefetch)),
            // The source holds its whole prefetch in any case, for any time.
            max_waiting_bytes: usize::MAX,
            longest_wait: None,
            limits_deliveries: false,
            ..rules
        }
    }
}

/// Logs the start of a consumer, and warns of settings that cannot have their effect.
fn log_start(control: &Control) {
    let (queue, rules) = (&*control.queue, &control.rules);
    let retries = control.retry_policy.retries();
    tracing::info!(
        target: LOG, queue, system = control.source.system(), handler = &*control.handler_name,
        max_concurrent = rules.concurrency, max_batch_size = (rules.batch_size > 1).then_some(rules.batch_size),
        retries, timeout = rules.call_timeout.map(tracing::field::debug), "the consumer has started"
    );
    if let Some(max_prefetch) =
        rules.fixed_prefetch.filter(|limit| *limit < rules.concurrency * rules.batch_size)
    {
        tracing::warn!(
            target: LOG, queue, max_prefetch,
            "some workers will stay idle: on a keyed queue, `max_prefetch` also limits running messages, and \
             it is lower than the consumer's concurrency ({:?}); on every replica, raise `max_prefetch` to a \
             few times the concurrency",
            rules.concurrency * rules.batch_size
        );
    }
}

/// Wraps the handler and the function for keys, if a crash test runs the consumer.
#[cfg(feature = "crash-test")]
fn attach_probe(
    control: &Arc<Control>,
    handler: Box<dyn Callee>,
    key_of: Option<KeyOf>,
    has_one_turn_per_key: bool,
) -> (Box<dyn Callee>, Option<KeyOf>) {
    let Some(probe) = probe::current() else { return (handler, key_of) };
    let is_ordered = has_one_turn_per_key && key_of.is_some();
    let queue = &*control.queue;
    probe.note_consumer(queue, is_ordered, ProbedConsumer(Arc::downgrade(control)));
    let key_of = match key_of {
        Some(key_of) if is_ordered => Some(KeyOf::Probed(Box::new(key_of), Arc::clone(&probe))),
        other => other,
    };
    (Box::new(Probed { queue: queue.to_owned(), handler, probe }), key_of)
}

//! Finds the key of a message, for `ordered_by` and `max_per_key`.
//!
//! `intake.rs` asks once for each received message, without the consumer's lock. The scheduler compares only the hashes.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::mem::replace;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use futures::FutureExt;
use futures::future::BoxFuture;

use super::control::{Control, State};
use super::in_flight::Place;
#[cfg(feature = "crash-test")]
use super::probe::Probe;
use super::scheduler::Order;
use crate::error::panic_text;
use crate::error::warnings::limited_error;
use crate::handler::{Decoder, HandlerError};
use crate::message::Message;
use crate::source::key_facts;

/// The number of first messages without a key after which the function is probably wrong.
const KEYLESS_WARNING: u32 = 10;

/// Returns a function that takes the key of a message from a header of any type.
///
/// The number 7, the text `"7"` and its bytes are the same key, because brokers and producers change the types of
/// headers. A message without the header, or with a null, has no key.
///
/// ```
/// use windlass::Message;
/// use windlass::consumer::header_key;
///
/// let tenant = header_key("tenant"); // for `max_per_key` or `ordered_by`
/// assert_eq!(tenant(&Message::new("{}").with_header("tenant", 7_i64)).as_deref(), Some("7"));
/// assert_eq!(tenant(&Message::new("{}")), None);
/// ```
pub fn header_key(name: &str) -> impl Fn(&Message) -> Option<String> + Clone + Send + Sync + use<> {
    let name = name.to_owned();
    move |message| Some(message.headers().get(&name)?.to_text()?.into_owned())
}

/// Returns a function that takes the key of a message from a field of its JSON body, such as `order` or `customer.id`.
///
/// It suits a [`Router`](crate::Router), whose payloads have different types. The number 7 and the text `"7"` are the same
/// key. A message without the field, or with a null, has no key.
///
/// ```
/// let order = windlass::consumer::field_key("order.id"); // for `max_per_key` or `ordered_by`
/// assert_eq!(order(&r#"{"order": {"id": 7}}"#.into()).as_deref(), Some("7"));
/// ```
#[cfg(feature = "json")]
pub fn field_key(path: &str) -> impl Fn(&Message) -> Option<String> + Clone + Send + Sync + use<> {
    let path = path.to_owned();
    // The call reports a body that is no JSON.
    move |message| message.field(&path).unwrap_or_default()
}

type OfMessage = Box<dyn Fn(&Message) -> Option<String> + Send + Sync>;
type OfPayload = Box<dyn Fn(Message) -> BoxFuture<'static, Result<u64, HandlerError>> + Send + Sync>;

/// The key of a message.
pub(super) struct Key {
    pub(super) hash: u64,
    /// For the log. A key from the payload has no text.
    pub(super) text: Option<String>,
}

impl Key {
    fn of_text(text: String) -> Self {
        Self { hash: hash(&text), text: Some(text) }
    }
}

/// The source of the keys: a function of the user, or the message's own key.
pub(super) enum KeyOf {
    Message {
        function: OfMessage,
        /// The number of messages without a key, until the first one with a key or the warning.
        keyless: AtomicU32,
    },
    Payload(OfPayload),
    /// The keys of a keyed queue, except while the broker itself keeps their order. A conversion can change that at any time.
    Own,
    /// Reports each key to a crash test.
    #[cfg(feature = "crash-test")]
    Probed(Box<KeyOf>, Arc<dyn Probe>),
}

fn hash(key: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(key)
}

fn log_panic(control: &Control, message: &Message, panic: String) {
    limited_error!(
        control.warnings.key_panics, control.clock.now(), target: module_path!(), queue = &*control.queue,
        id = message.id(), panic,
        "the key function panicked, so the message is treated as having no key, and may be handled out of \
         order"
    );
}

impl KeyOf {
    pub(super) fn new<K: Into<String>>(key: impl Fn(&Message) -> Option<K> + Send + Sync + 'static) -> Self {
        let function = Box::new(move |message: &Message| key(message).map(K::into));
        Self::Message { function, keyless: AtomicU32::new(0) }
    }

    /// The payload is not kept for the call, because the limits of the prefetch cover only the size of the body.
    pub(super) fn of_payload<T: 'static, K: Hash>(
        decoder: Decoder<T>,
        key: impl Fn(&T) -> K + Send + Sync + 'static,
    ) -> Self {
        let shared = Arc::new((decoder, key));
        Self::Payload(Box::new(move |message| {
            let shared = Arc::clone(&shared);
            Box::pin(async move { shared.0.decode(&message).await.map(|payload| hash(shared.1(&payload))) })
        }))
    }

    /// Returns the key. Its hash is [`Place::ANY_KEY`] if the payload cannot be decoded for the moment.
    pub(super) async fn key(&self, control: &Control, message: &Message) -> Option<Key> {
        let function = match self {
            Self::Message { function, keyless } => return of_message(function, keyless, control, message),
            Self::Payload(function) => function,
            Self::Own if key_facts(&*control.source).keeps_order() => return None,
            Self::Own => return message.key_in_queue().map(Key::of_text),
            #[cfg(feature = "crash-test")]
            Self::Probed(key_of, probe) => return probed_key(key_of, &**probe, control, message).await,
        };
        match AssertUnwindSafe(function(message.clone())).catch_unwind().await {
            Ok(Ok(hash)) => Some(Key { hash, text: None }),
            // The call reports the error. An invalid payload reaches no handler, so it has no place to keep.
            Ok(Err(HandlerError::Validation { .. })) => None,
            Ok(Err(_)) => Some(Key { hash: Place::ANY_KEY, text: None }),
            Err(panic) => {
                log_panic(control, message, panic_text(panic));
                None
            }
        }
    }
}

/// Lets a consumer with `ordered_by_key` run like one without, for as long as the broker keeps the order. An order of its own
/// would keep prefetched keys from the other replicas.
pub(super) fn follow_queue(control: &Control, state: &mut State) {
    let facts = key_facts(&*control.source);
    if replace(&mut state.max_per_key, facts.max_per_key) == facts.max_per_key {
        return;
    }
    state.scheduler.set_order(if facts.keeps_order() { Order::None } else { control.rules.order });
    control.source.set_prefetch(state.scheduler.prefetch());
    if let Some(max_per_key @ 2..) = facts.max_per_key {
        tracing::warn!(
            queue = &*control.queue,
            max_per_key,
            "the consumer uses `ordered_by_key`, but the keyed queue allows several messages per key at the \
             same time, so they can be handled out of order; run `windlass convert` with `--max-per-key 1` \
             (see `docs/ordering.md`)"
        );
    }
}

#[cfg(feature = "crash-test")]
fn probed_key<'a>(
    key_of: &'a KeyOf,
    probe: &'a dyn Probe,
    control: &'a Control,
    message: &'a Message,
) -> BoxFuture<'a, Option<Key>> {
    Box::pin(async move {
        key_of.key(control, message).await.inspect(|key| probe.note_key(&control.queue, message, key.hash))
    })
}

fn of_message(
    function: &OfMessage,
    keyless: &AtomicU32,
    control: &Control,
    message: &Message,
) -> Option<Key> {
    let key = catch_unwind(AssertUnwindSafe(|| function(message))).unwrap_or_else(|panic| {
        log_panic(control, message, panic_text(panic));
        None
    });
    if keyless.load(Ordering::Relaxed) < KEYLESS_WARNING {
        if key.is_some() {
            keyless.store(KEYLESS_WARNING, Ordering::Relaxed);
        } else if keyless.fetch_add(1, Ordering::Relaxed) + 1 == KEYLESS_WARNING {
            tracing::warn!(
                queue = &*control.queue, headers = ?Vec::from_iter(message.headers().names()),
                "none of the first {KEYLESS_WARNING} messages has a key, so `ordered_by` or `max_per_key` \
                 has no effect; check the key function, or use `header_key` to read the key from a header"
            );
        }
    }
    key.map(Key::of_text)
}

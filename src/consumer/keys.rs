//! Finds the key of a message, for `ordered_by` and `max_per_key`.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU32, Ordering};

use crate::error::panic_text;
use crate::message::{HeaderValue, Message};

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
    move |message| {
        Some(match message.headers().get(&name)? {
            HeaderValue::Null => return None,
            HeaderValue::Text(text) => text.clone(),
            HeaderValue::RawText(bytes) | HeaderValue::Bytes(bytes) => {
                str::from_utf8(bytes).map_or_else(|_| bytes.escape_ascii().to_string(), str::to_owned)
            }
            HeaderValue::Bool(value) => value.to_string(),
            HeaderValue::F32(number) => number.to_string(),
            HeaderValue::F64(number) => number.to_string(),
            HeaderValue::Timestamp(seconds) => seconds.to_string(),
            other => other.as_i64().map_or_else(|| format!("{other:?}"), |number| number.to_string()),
        })
    }
}

type KeyFunction = Box<dyn Fn(&Message) -> Option<String> + Send + Sync>;

/// The user's function for keys.
pub(super) struct KeyOf {
    function: KeyFunction,
    /// The number of messages without a key, until the first one with a key or the warning.
    keyless: AtomicU32,
}

impl KeyOf {
    pub(super) fn new<K: Into<String>>(key: impl Fn(&Message) -> Option<K> + Send + Sync + 'static) -> Self {
        Self { function: Box::new(move |message| key(message).map(Into::into)), keyless: AtomicU32::new(0) }
    }

    /// Returns the hash of the key.
    pub(super) fn key(&self, queue: &str, message: &Message) -> Option<u64> {
        let key = catch_unwind(AssertUnwindSafe(|| (self.function)(message))).unwrap_or_else(|panic| {
            let (id, panic) = (message.id(), panic_text(panic));
            tracing::error!(
                queue,
                id,
                panic,
                "the function for keys panicked, so the message does not wait for its turn"
            );
            None
        });
        if self.keyless.load(Ordering::Relaxed) < KEYLESS_WARNING {
            if key.is_some() {
                self.keyless.store(KEYLESS_WARNING, Ordering::Relaxed);
            } else if self.keyless.fetch_add(1, Ordering::Relaxed) + 1 == KEYLESS_WARNING {
                tracing::warn!(
                    queue, headers = ?Vec::from_iter(message.headers().names()),
                    "none of the first {KEYLESS_WARNING} messages has a key, so `ordered_by` or `max_per_key` has no effect; \
                     `header_key` reads a header of any type"
                );
            }
        }
        key.map(|key| BuildHasherDefault::<DefaultHasher>::new().hash_one(key))
    }
}

//! The id of a message, and the hashes that recognize a message when its id is not enough.
//!
//! A *copy* is a message that windlass stores in place of a received one, such as a retry or a dead letter.
//!
//! The origin of an id decides if it can reveal a duplicate. A driver knows the origin when it receives a message. A copy
//! stores the id like one from a publisher, so the copy gets the origin in a header. The engine removes that header again,
//! so a handler sees the same ones in each attempt. The header also has the id, because other programs pass headers on to
//! their own messages.
//!
//! | hash | used to | may its algorithm change? |
//! |---|---|---|
//! | `quick_hash`, `fingerprint`, `content_hash` | recognize a message within one process | yes |
//! | `stable_hash` | name a message for other processes and later versions | no, it is stored |
//! | `content_digest`, [`Digest`] | derive the ids of forwarded messages, and the keys of an inbox | no, or duplicates go unnoticed |

use std::borrow::Cow;
use std::hash::{BuildHasher, DefaultHasher, Hash, Hasher};
use std::sync::OnceLock;
use std::time::SystemTime;

use bytes::Bytes;
use rustc_hash::FxBuildHasher;
use twox_hash::XxHash3_128;
use uuid::{Builder, Uuid};

use super::amqp::Properties;
use super::trace::{TRACE_PARENT, TRACE_STATE};
use super::{HeaderValue, Message};
use crate::clock::Clock;

/// The start of the id of a dead letter that its publisher gave none.
const UNNAMED: &str = "windlass-unnamed-";

/// The headers that can change with each delivery from RabbitMQ.
const PER_DELIVERY_HEADERS: [&str; 3] = ["x-acquired-count", "x-delivery-count", Message::EXPIRES_AT];

/// The number of ids for each system call of a bulk publish.
const IDS_PER_CALL: usize = 64;

/// The id of a message, which is random if the program sets none.
///
/// All bits of a random id come from the kernel. A generator in this process would repeat its ids after a fork, or in the
/// clones of a virtual machine. But the system call can take longer than all the rest of a publish. So the id is chosen at
/// its first use, and a bulk publish gets many with one call ([`RandomIds`]).
#[derive(Debug)]
pub(super) enum Id {
    Given(String),
    Random(OnceLock<String>),
}

impl Id {
    #[inline]
    pub(super) fn as_str(&self) -> &str {
        match self {
            Self::Given(id) => id,
            Self::Random(id) => id.get_or_init(|| to_text(Uuid::new_v4())),
        }
    }
}

/// Chooses the id first, so that both messages have the same one.
impl Clone for Id {
    fn clone(&self) -> Self {
        Self::Given(self.as_str().to_owned())
    }
}

/// The origin of the id of a received message.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum IdOrigin {
    /// The publisher has set it.
    Stored,
    /// The publisher has set none, so the id is a position in the broker, such as `orders-0-7`.
    Position,
    /// The publisher has set none, so each delivery from RabbitMQ gets a random one.
    FirstDelivery,
    /// Like `FirstDelivery`, for a message that RabbitMQ marks as redelivered.
    Redelivery,
    /// A copy has stored such a random id.
    Invented,
}

/// The part of a message that shows if two deliveries are the same message.
#[derive(Debug, PartialEq)]
pub(crate) enum Identity<'a> {
    Id,
    /// The id and this hash of the first body, because a position comes again after a queue is recreated.
    IdAndHash(Cow<'a, str>),
    /// Nothing, because windlass has invented the id.
    None,
}

/// The seed for the jitter of a message's delays.
///
/// It comes from the id, so that all replicas compute the same delays. A random id would make each run of a test different,
/// so a controlled clock numbers such messages instead. The id itself stays, because the test may have read it.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum JitterSeed {
    /// The program has chosen the id, or a broker has delivered it.
    Id,
    /// This process has made the id up.
    RandomId,
    /// A clock has replaced such an id with this number.
    Number(u32),
}

impl Message {
    /// The header of a copy with `invented <id>` or `position <hash> <id>`.
    pub(crate) const ID_ORIGIN: &str = "windlass-id-origin";

    /// Creates a delivery of a message that its publisher gave no id.
    pub(crate) fn without_id(body: Bytes, is_redelivered: bool) -> Self {
        let id_origin = if is_redelivered { IdOrigin::Redelivery } else { IdOrigin::FirstDelivery };
        Self { id_origin, ..Self::new(body) }
    }

    /// Creates a delivery whose id is its position in the broker.
    #[cfg(any(test, feature = "bullmq", feature = "kafka", feature = "nats", feature = "redis"))]
    pub(crate) fn at_position(position: String, body: Bytes) -> Self {
        Self { id_origin: IdOrigin::Position, ..Self::identified(position, body) }
    }

    /// Creates a dead letter that its publisher gave no id. It gets the same one with each delivery, so that it can be
    /// selected. Equal bodies share it.
    #[cfg(any(test, feature = "amqp10", feature = "rabbitmq"))]
    pub(crate) fn unnamed(body: Bytes) -> Self {
        Self::identified(format!("{UNNAMED}{}", hash(&body)), body)
    }

    /// Returns true if windlass has certainly not stored this message, because it stores an id with each one.
    #[cfg(feature = "json")]
    pub(crate) fn is_from_other_client(&self) -> bool {
        self.id_origin == IdOrigin::Position && self.content.first_hash.is_none()
    }

    /// Returns an id that each delivery and each copy of the message has. If its publisher has set none, equal bodies share it.
    pub(crate) fn stable_id(&self) -> Cow<'_, str> {
        if self.identity() != Identity::None {
            self.id().into()
        } else {
            format!("{UNNAMED}{}", hash(self.body())).into()
        }
    }

    /// Returns true if the id is only a hash of the body, as `unnamed` and `stable_id` create it.
    pub(crate) fn is_unnamed(&self) -> bool {
        self.id().starts_with(UNNAMED)
    }

    /// Returns false if each delivery gets another id. Then only its content identifies the message.
    pub(crate) fn has_stored_id(&self) -> bool {
        !matches!(self.id_origin, IdOrigin::FirstDelivery | IdOrigin::Redelivery)
    }

    /// Returns true if each delivery has the same id, and that id is more than a hash of the body.
    pub(crate) fn is_identified(&self) -> bool {
        self.has_stored_id() && !self.id().is_empty() && !self.is_unnamed()
    }

    /// Returns true for a copy that has stored the random id of one delivery of its original.
    pub(crate) fn has_invented_id(&self) -> bool {
        self.id_origin == IdOrigin::Invented
    }

    /// Returns false if an earlier delivery with the same content must have been another message.
    pub(crate) fn may_be_redelivered(&self) -> bool {
        self.id_origin != IdOrigin::FirstDelivery
    }

    /// Returns the part of the message by which a duplicate can be recognized.
    pub(crate) fn identity(&self) -> Identity<'_> {
        if self.id().is_empty() || self.is_unnamed() {
            return Identity::None;
        }
        self.identity_in_header().unwrap_or_else(|| match (self.id_origin, &self.content.first_hash) {
            (IdOrigin::Stored, _) => Identity::Id,
            (IdOrigin::Position, Some(hash)) => Identity::IdAndHash(Cow::Borrowed(hash)),
            (IdOrigin::Position, None) => Identity::IdAndHash(hash(self.body()).into()),
            (IdOrigin::FirstDelivery | IdOrigin::Redelivery | IdOrigin::Invented, _) => Identity::None,
        })
    }

    /// Reads the header `ID_ORIGIN`. Returns `None` if it names another id, and so was passed on from another message.
    fn identity_in_header(&self) -> Option<Identity<'_>> {
        let origin = self.headers().get(Self::ID_ORIGIN)?.as_str()?.strip_suffix(self.id())?;
        match origin.strip_suffix(' ')? {
            "invented" => Some(Identity::None),
            other => {
                let hash = other.strip_prefix("position ").filter(|hash| !hash.contains(' '))?;
                Some(Identity::IdAndHash(hash.into()))
            }
        }
    }

    /// Prepares a received message to be stored again, so that the copy has the same [`identity`](Self::identity).
    pub(crate) fn with_id_origin(self) -> Self {
        if self.id_origin == IdOrigin::Stored {
            return self;
        }
        let original = self.clone();
        self.with_identity(&original.identity())
    }

    /// Undoes [`with_id_origin`](Self::with_id_origin) for a message that is received.
    pub(crate) fn without_origin_header(self) -> Self {
        if self.headers().get(Self::ID_ORIGIN).is_none() {
            return self;
        }
        let (id_origin, first_hash) = match self.identity_in_header().filter(|_| self.has_stored_id()) {
            Some(Identity::IdAndHash(hash)) => (IdOrigin::Position, Some(hash.into())),
            Some(Identity::None) => (IdOrigin::Invented, None),
            Some(Identity::Id) | None => (self.id_origin, None),
        };
        Self { id_origin, ..self }.edit(|content| {
            content.headers.remove(Self::ID_ORIGIN);
            content.first_hash = first_hash;
        })
    }

    /// Sets an id that stands for `original`, and so is no more reliable than the id of that message.
    pub(crate) fn with_derived_id(self, id: String, original: &Identity<'_>) -> Self {
        self.with_id(id).with_identity(original)
    }

    fn with_identity(self, identity: &Identity<'_>) -> Self {
        let origin = match identity {
            Identity::Id => return self,
            Identity::IdAndHash(hash) => format!("position {hash} {}", self.id()),
            Identity::None => format!("invented {}", self.id()),
        };
        self.with_header(Self::ID_ORIGIN, origin)
    }

    pub(super) fn with_random_id(self) -> Self {
        self.edit(|content| {
            content.id = Id::Random(OnceLock::new());
            content.jitter_seed = JitterSeed::RandomId;
        })
    }

    /// Returns the text from which the jitter is computed.
    pub(crate) fn jitter_seed(&self) -> Cow<'_, str> {
        match self.content.jitter_seed {
            JitterSeed::Id | JitterSeed::RandomId => self.id().into(),
            JitterSeed::Number(number) => number.to_string().into(),
        }
    }

    /// Makes the jitter the same in each run, if `clock` is that of a test.
    #[inline]
    pub(crate) fn seeded_by(self, clock: &dyn Clock) -> Self {
        if self.content.jitter_seed == JitterSeed::RandomId
            && let Some(number) = clock.next_jitter_seed()
        {
            return self.edit(|content| content.jitter_seed = JitterSeed::Number(number));
        }
        self
    }

    /// Notes that the id is derived from that of `original`, and so is random if that one is.
    pub(crate) fn with_randomness_of(self, original: &Self) -> Self {
        match original.content.jitter_seed {
            JitterSeed::Id => self,
            JitterSeed::RandomId | JitterSeed::Number(_) => {
                self.edit(|content| content.jitter_seed = JitterSeed::RandomId)
            }
        }
    }

    /// Returns a hash that all deliveries and copies of this message share. It is cheap, and other messages may share it, too.
    pub(crate) fn quick_hash(&self) -> u64 {
        match self.body() {
            _ if self.has_stored_id() && !self.has_invented_id() => FxBuildHasher.hash_one(self.id()),
            body => FxBuildHasher.hash_one((body.len(), &body[..body.len().min(256)])),
        }
    }

    /// Returns a message with the [fingerprint](Self::fingerprint) of its retries. The copy of a message without an id keeps
    /// the id of the delivery that it replaces.
    pub(crate) fn as_retried(&self) -> Cow<'_, Self> {
        if self.has_stored_id() { Cow::Borrowed(self) } else { Cow::Owned(self.as_sent()) }
    }

    /// Returns a hash that identifies the message. It includes the body, because publishers may use an id twice.
    pub(crate) fn fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        if self.has_stored_id() {
            self.id().hash(&mut hasher);
        } else {
            self.hash_headers(&mut hasher);
        }
        self.body().hash(&mut hasher);
        hasher.finish()
    }

    /// Returns a hash of all that the publisher has set.
    pub(crate) fn content_hash(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        (self.id(), self.body(), self.key(), self.content_type(), self.content_encoding()).hash(&mut hasher);
        self.hash_headers(&mut hasher);
        #[cfg(any(feature = "amqp10", feature = "rabbitmq"))]
        if let Some(properties) = self.metadata::<Properties>() {
            let Properties { kind, app_id, reply_to, priority, timestamp, .. } = properties;
            (kind, app_id, reply_to, priority, timestamp).hash(&mut hasher);
        }
        hasher.finish()
    }

    fn hash_headers(&self, hasher: &mut DefaultHasher) {
        let headers =
            Vec::from_iter(self.headers().iter().filter(|(name, _)| !PER_DELIVERY_HEADERS.contains(name)));
        format!("{headers:?} {:?} {:?}", self.correlation_id(), self.route()).hash(hasher);
    }

    /// Returns a hash that all deliveries of this message share. It is stored, so it must never change.
    ///
    /// It includes the body, because publishers may use an id twice. Without an id, the headers help to tell messages apart.
    pub(crate) fn stable_hash(&self) -> u128 {
        let add = |name: Uuid, part: &[u8]| Uuid::new_v5(&name, part);
        let published_at = self.metadata::<Properties>().and_then(|properties| properties.timestamp);
        let mut name = add(add(Uuid::nil(), self.body()), &published_at.unwrap_or(0).to_be_bytes());
        name = add(name, self.key_in_queue().unwrap_or_default().as_bytes());
        if self.is_identified() && !self.has_invented_id() {
            return add(name, self.id().as_bytes()).as_u128();
        }
        let is_from_publisher =
            |header: &str| !PER_DELIVERY_HEADERS.contains(&header) && !header.starts_with("windlass-");
        for (header, value) in self.headers().iter().filter(|(header, _)| is_from_publisher(header)) {
            let number = value.as_i64().map(i64::to_be_bytes);
            let value = value.as_bytes().or(number.as_ref().map(|number| &number[..]));
            name = add(add(name, header.as_bytes()), value.unwrap_or_default());
        }
        name = add(name, self.route().map_or("", |route| &route.key).as_bytes());
        add(name, self.correlation_id().unwrap_or_default().as_bytes()).as_u128()
    }

    /// Returns the id, unless [`Message::new`] has made it up.
    pub(crate) fn chosen_id(&self) -> Option<&str> {
        let is_received = self.received_at != SystemTime::UNIX_EPOCH;
        (is_received || self.content.jitter_seed == JitterSeed::Id)
            .then(|| self.id())
            .filter(|id| !id.is_empty())
    }

    /// Returns a hash of all that can address or describe the work, apart from the id.
    pub(crate) fn content_digest(&self) -> [u8; 16] {
        // The SHA-1 of a large body would cost as much as its publish.
        let mut digest = Digest::default();
        digest.add(XxHash3_128::oneshot(self.body()).to_be_bytes());
        let properties = self.metadata::<Properties>();
        let route = self.route();
        for text in [
            self.content_type(),
            self.content_encoding(),
            self.correlation_id(),
            route.map(|route| &*route.exchange),
            route.map(|route| &*route.key),
            properties.and_then(|properties| properties.kind.as_deref()),
            properties.and_then(|properties| properties.app_id.as_deref()),
            properties.and_then(|properties| properties.reply_to.as_deref()),
        ] {
            digest.add(text.unwrap_or_default());
        }
        // The trace context names the span of one call.
        let is_lasting = |name: &str| {
            !PER_DELIVERY_HEADERS.contains(&name) && ![TRACE_PARENT, TRACE_STATE].contains(&name)
        };
        for (name, value) in self.headers().iter().filter(|(name, _)| is_lasting(name)) {
            digest.add_header(name, value);
        }
        XxHash3_128::oneshot(&digest.0).to_be_bytes()
    }
}

fn hash(body: &[u8]) -> String {
    Uuid::new_v5(&Uuid::nil(), body).simple().to_string()
}

/// The unused random bytes of one bulk publish.
#[derive(Default)]
pub(crate) struct RandomIds(Vec<uuid::Bytes>);

impl RandomIds {
    /// Chooses the id of a message, unless it has one.
    pub(crate) fn assign(&mut self, message: &Message) {
        if let Id::Random(id) = &message.content.id {
            id.get_or_init(|| to_text(self.take()));
        }
    }

    fn take(&mut self) -> Uuid {
        if self.0.is_empty() {
            let mut random = [uuid::Bytes::default(); IDS_PER_CALL];
            if getrandom::fill(random.as_flattened_mut()).is_ok() {
                self.0.extend(random);
            }
        }
        // If the call has failed, `new_v4` repeats it, and reports a lasting failure as for any other id.
        self.0.pop().map_or_else(Uuid::new_v4, |bytes| Builder::from_random_bytes(bytes).into_uuid())
    }
}

fn to_text(id: Uuid) -> String {
    id.hyphenated().encode_lower(&mut Uuid::encode_buffer()).to_owned()
}

/// A hash of a list of parts, which is the same in all processes.
#[derive(Default)]
pub(crate) struct Digest(Vec<u8>);

impl Digest {
    pub(crate) fn add(&mut self, part: impl AsRef<[u8]>) {
        // Without the length, the parts `a` and `bc` would equal `ab` and `c`.
        self.0.extend((part.as_ref().len() as u64).to_be_bytes());
        self.0.extend(part.as_ref());
    }

    pub(crate) fn finish(&self, namespace: &Uuid) -> Uuid {
        Uuid::new_v5(namespace, &self.0)
    }

    fn add_header(&mut self, name: &str, value: &HeaderValue) {
        self.add(name);
        match value.as_bytes() {
            Some(bytes) => self.add(bytes),
            None => self.add(format!("{value:?}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Identity, Message};

    #[test]
    fn a_copy_keeps_the_identity_of_its_original() {
        let positioned = Message::at_position("orders-0-7".into(), "lamp".into());
        for original in [Message::new("lamp"), positioned, Message::without_id("lamp".into(), true)] {
            let copy = original.as_sent().with_body("compressed");
            assert_eq!(copy.identity(), original.identity());
            let received = copy.without_origin_header();
            assert_eq!((received.identity(), received.headers()), (original.identity(), original.headers()));
            assert_eq!(received.as_sent().identity(), original.identity());
        }
        assert_eq!(Message::unnamed("lamp".into()).into_copy().identity(), Identity::None);
    }

    #[test]
    fn the_header_does_not_apply_to_another_id() {
        let invented = Message::without_id("lamp".into(), false).as_sent();
        let positioned = Message::at_position("a 7".into(), "lamp".into()).as_sent();
        for copy in [invented, positioned] {
            assert_eq!(copy.with_id("7").identity(), Identity::Id);
        }
    }

    #[test]
    fn a_message_without_an_id_has_the_same_name_in_each_delivery() {
        let name = |tenant: i64, returns: i64| {
            let message = Message::without_id("{}".into(), returns > 0).with_header("tenant", tenant);
            message.with_header("x-delivery-count", returns).stable_hash()
        };
        assert_eq!(name(7, 0), name(7, 1));
        assert_ne!(name(7, 1), name(8, 1));
    }
}

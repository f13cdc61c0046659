//! The receipt of a delivery, and the tokens that a source keeps in it.

use std::any::{Any, type_name};
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::iter::successors;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::error::{Error, ErrorKind, Result};

/// Identifies one delivery. Settling uses it up, so a delivery is settled at most once.
///
/// [Your own source](crate::guide::writing_a_source) can keep the broker's token for the delivery in it:
///
/// ```
/// use windlass::source::Receipt;
///
/// struct DeliveryTag(u64);
///
/// let receipt = Receipt::new().with_token(DeliveryTag(7)); // in `receive`
/// let DeliveryTag(tag) = receipt.into_token()?; // in `ack` and `nack`
/// assert_eq!(tag, 7);
/// # Ok::<(), windlass::Error>(())
/// ```
#[derive(PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Receipt {
    number: u64,
    /// The number of retries that a consumer ran during this delivery. The broker has not counted them.
    retries: u32,
    issuer: Issuer,
    /// The newest token. A list costs only a pointer in the receipts of an engine, which have none.
    token: Option<Box<Token>>,
}

/// The facts about the engine behind a receipt that a wrapper must not hide.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Issuer {
    /// True if it has other capabilities than the default ones, such as a lease.
    pub(crate) has_capabilities: bool,
    /// True if it may requeue its prefetched messages out of order.
    pub(crate) may_reorder: bool,
}

struct Token {
    value: Box<dyn Any + Send + Sync>,
    older: Option<Box<Token>>,
}

impl Receipt {
    /// Creates a receipt that is unique in this process. For authors of a [`MessageSource`](super::MessageSource).
    #[allow(clippy::new_without_default)]
    pub fn new() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self::numbered(NEXT.fetch_add(1, Relaxed))
    }

    /// Returns a receipt for the delivery with this number.
    pub(crate) fn numbered(number: u64) -> Self {
        Self { number, retries: 0, issuer: Issuer::default(), token: None }
    }

    /// Adds a value that settling will need. A wrapper can add its own, with another type, to the receipt of its inner source.
    #[must_use]
    pub fn with_token(mut self, token: impl Any + Send + Sync) -> Self {
        self.token = Some(Box::new(Token { value: Box::new(token), older: self.token.take() }));
        self
    }

    /// Returns the newest token of the type `T`.
    ///
    /// # Errors
    ///
    /// `Stale` if there is none, as in the receipt of another kind of source.
    pub fn token<T: Any>(&self) -> Result<&T> {
        self.find_token().ok_or_else(missing_token::<T>)
    }

    pub(super) fn find_token<T: Any>(&self) -> Option<&T> {
        let mut tokens = successors(self.token.as_deref(), |token| token.older.as_deref());
        tokens.find_map(|token| token.value.downcast_ref())
    }

    /// Like [`token`](Self::token), but uses the receipt up.
    ///
    /// # Errors
    ///
    /// `Stale` if there is no token of the type `T`.
    pub fn into_token<T: Any>(self) -> Result<T> {
        let mut next = self.token;
        while let Some(token) = next {
            match token.value.downcast() {
                Ok(value) => return Ok(*value),
                Err(_) => next = token.older,
            }
        }
        Err(missing_token::<T>())
    }

    pub(crate) fn set_issuer(&mut self, issuer: Issuer) {
        self.issuer = issuer;
    }

    /// Returns a second receipt for this delivery, without tokens. An engine accepts the one that is settled first.
    pub(crate) fn duplicate(&self) -> Self {
        Self { token: None, ..*self }
    }

    /// Returns the issuer of this receipt, or of the one that is its token.
    pub(super) fn issuer(&self) -> Issuer {
        self.find_token().map_or(self.issuer, Self::issuer)
    }

    #[cfg(feature = "conformance")]
    pub(crate) fn has_token(&self) -> bool {
        self.token.is_some()
    }

    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    pub(crate) fn retries(&self) -> u32 {
        self.retries
    }

    pub(super) fn set_retries(&mut self, retries: u32) {
        self.retries = retries;
    }

    pub(crate) fn count_retry(&mut self) {
        self.retries = self.retries.saturating_add(1);
    }
}

fn missing_token<T>() -> Error {
    let text = format!(
        "the receipt has no token of the type `{}`; check that it comes from this source, and that \
         `with_token` was given this type",
        type_name::<T>()
    );
    Error::new(ErrorKind::Stale, "read receipt").with_message(text)
}

impl fmt::Debug for Receipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Receipt").field("number", &self.number).finish_non_exhaustive()
    }
}

/// All tokens are equal, because the number tells receipts apart.
impl PartialEq for Token {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Token {}

impl PartialOrd for Token {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Token {
    fn cmp(&self, _: &Self) -> Ordering {
        Ordering::Equal
    }
}

impl Hash for Token {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

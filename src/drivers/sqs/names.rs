//! Reads the name, the URL or the ARN of a queue.
//!
//! SQS forbids the dot in `orders.dlq`, the name that windlass uses for a dead-letter queue. So the "native" name,
//! which SQS sees, is `orders-dlq`, or `orders-dlq.fifo` for `orders.fifo.dlq`.

use crate::codec::queue::origin_of;
use crate::error::{Error, ErrorKind, Result};

const FIFO: &str = ".fifo";

/// The end of the name of a default dead-letter queue in SQS, which allows only the dot of `.fifo`.
const DEAD: &str = "-dlq";

/// A queue as the user has named it.
#[derive(Clone, Copy)]
pub(super) struct Name<'a> {
    /// The start of a URL or an ARN, up to the queue. Empty for a plain name.
    prefix: &'a str,
    /// The name after the prefix, which can still end with `.dlq`.
    short: &'a str,
}

impl<'a> Name<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        let separator = match text.split_once(':') {
            Some(("arn", _)) => text.rfind(':'),
            Some(("http" | "https", _)) => text.rfind('/'),
            _ => None,
        };
        let (prefix, short) = text.split_at(separator.map_or(0, |index| index + 1));
        Self { prefix, short }
    }

    pub(super) fn is_plain(self) -> bool {
        self.prefix.is_empty()
    }

    pub(super) fn is_fifo(self) -> bool {
        origin_of(self.short).unwrap_or(self.short).ends_with(FIFO)
    }

    /// Returns the name in SQS.
    pub(super) fn native(self) -> String {
        let Some(origin) = origin_of(self.short) else { return self.short.to_owned() };
        origin
            .strip_suffix(FIFO)
            .map_or_else(|| format!("{origin}{DEAD}"), |name| format!("{name}{DEAD}{FIFO}"))
    }

    /// Returns an error if no queue of SQS can have this name.
    pub(super) fn check(self, operation: &'static str) -> Result<()> {
        let native = self.native();
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
        if native.len() <= 80 && native.strip_suffix(FIFO).unwrap_or(&native).chars().all(is_allowed) {
            return Ok(());
        }
        let text =
            format!("{native:?} is not a valid SQS queue name; use at most 80 letters, digits, `-` and `_`");
        Err(Error::new(ErrorKind::Invalid, operation).with_message(text))
    }

    /// Returns `orders` for `orders-dlq`.
    pub(super) fn native_origin(self) -> Option<String> {
        let (name, end) = self.short.strip_suffix(FIFO).map_or((self.short, ""), |name| (name, FIFO));
        Some(format!("{}{}{end}", self.prefix, name.strip_suffix(DEAD)?))
    }

    /// Names another queue of the same account and region, in the form of this name.
    pub(super) fn sibling(self, other: &str) -> String {
        format!("{}{}", self.prefix, Name::new(other).short)
    }

    /// Returns the queue's URL with its native name, if the user has written a URL.
    pub(super) fn url(self) -> Option<String> {
        self.prefix.ends_with('/').then(|| format!("{}{}", self.prefix, self.native()))
    }

    pub(super) fn account(self) -> Option<&'a str> {
        self.prefix.rsplit([':', '/']).nth(1)
    }

    /// Returns the region in an ARN, or in the host of an AWS URL.
    pub(super) fn region(self) -> Option<&'a str> {
        let Some(host) = self.prefix.split('/').nth(2) else { return self.prefix.split(':').nth(3) };
        let labels: Vec<_> = host.split('.').collect();
        let found = match labels[..] {
            ["queue", "amazonaws", ..] => "us-east-1",
            [region, "queue", ..] | ["sqs" | "sqs-fips", region, ..] | [_, "sqs", region, ..] => region,
            _ => return None,
        };
        (found.contains('-') && found.ends_with(|c: char| c.is_ascii_digit())).then_some(found)
    }
}

#[cfg(test)]
mod tests {
    use super::Name;

    #[test]
    fn dead_letter_queues_have_names_that_sqs_allows() {
        for (origin, native) in [("orders", "orders-dlq"), ("orders.fifo", "orders-dlq.fifo")] {
            assert_eq!(Name::new(&format!("{origin}.dlq")).native(), native);
            assert_eq!(Name::new(native).native_origin().as_deref(), Some(origin));
        }
    }

    #[test]
    fn urls_and_arns_have_an_account_and_a_region() {
        for (text, region) in [
            ("arn:aws-cn:sqs:cn-north-1:7:orders", Some("cn-north-1")),
            ("https://sqs.eu-west-1.amazonaws.com/7/orders", Some("eu-west-1")),
            ("https://vpce-1-a.sqs.eu-west-1.vpce.amazonaws.com/7/orders", Some("eu-west-1")),
            ("https://eu-west-1.queue.amazonaws.com/7/orders", Some("eu-west-1")),
            ("https://queue.amazonaws.com/7/orders", Some("us-east-1")),
            ("http://sqs.localhost:4566/7/orders", None),
        ] {
            let name = Name::new(text);
            assert_eq!(
                (name.region(), name.account(), &*name.native()),
                (region, Some("7"), "orders"),
                "{text}"
            );
        }
    }
}

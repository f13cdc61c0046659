//! The visitor to which a backend passes the messages of a scan, which reads a queue without removing them.

use std::fmt;
use std::ops::ControlFlow;

use super::tools::{Part, StorageKey};
use crate::message::Message;

/// The smallest page, unless the messages are large or the scan wants fewer.
const FIRST_PAGE: usize = 10;
/// The largest page. It also sets how fast `Visitor::typical_bytes` decays: by one part in this many for each message.
const LARGEST_PAGE: usize = 500;

type Visit<'a> = dyn FnMut(Message, StorageKey) -> ControlFlow<()> + Send + 'a;

/// Whether a scan of the ready messages also takes those that were delivered and not acked.
///
/// It matters only on a broker such as NATS, which does not report whether such a message is in flight, waits for a retry,
/// or was left by a crashed consumer. A backend that knows the state of each message ignores it, and visits only the
/// [wanted part](Visitor::part).
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Reach {
    /// Visit only the wanted part. Add the unacked messages only if they seem to belong to it.
    Exact,
    /// Visit the ready messages, and add all unacked ones that the broker can show. For
    /// [`Broker::browse`](crate::Broker::browse) and the tools for dead letters.
    Browsed,
    /// Visit the ready messages, and add the unacked ones, unless a scan of the delayed messages shows them. For a search
    /// by id, which must find a poison message although that is never ready again.
    Named,
}

/// Takes the messages of a [scan](super::Backend::scan), and sets the size of its pages.
///
/// While [`wanted`](Self::wanted) is above 0, read a page of up to that many messages, and pass each to
/// [`visit`](Self::visit), or to [`visit_at`](Self::visit_at) if the backend can change single messages.
pub struct Visitor<'a> {
    visit: &'a mut Visit<'a>,
    part: Part,
    reach: Reach,
    /// The number of messages that the scan may still take. 0 once `visit` has asked to stop.
    left: usize,
    seen: usize,
    /// The largest recent size of a message, which keeps a page within `PAGE_BYTES`. It decays with each smaller message, so
    /// that pages grow again. It is never 0, because `wanted` divides by it.
    typical_bytes: usize,
    has_given_up: Option<&'a mut bool>,
}

impl<'a> Visitor<'a> {
    /// The size in bytes at which a page should end.
    pub const PAGE_BYTES: usize = 8 << 20;

    pub(crate) fn new(part: Part, reach: Reach, limit: usize, visit: &'a mut Visit<'a>) -> Self {
        Self { visit, part, reach, left: limit, seen: 0, typical_bytes: 1, has_given_up: None }
    }

    /// Sets the place for the report of [`give_up`](Self::give_up).
    pub(crate) fn reporting_to(self, has_given_up: &'a mut bool) -> Self {
        Self { has_given_up: Some(has_given_up), ..self }
    }

    /// Reports that the scan ends without some messages that the queue may have had at its start.
    pub fn give_up(&mut self) {
        if let Some(has_given_up) = self.has_given_up.as_deref_mut() {
            *has_given_up = true;
        }
    }

    /// Returns the messages to visit. Always [`Part::Ready`], unless the backend declares
    /// [`LiveFacts::LISTING`](super::LiveFacts::LISTING).
    pub fn part(&self) -> Part {
        self.part
    }

    /// Returns the purpose of the scan.
    pub fn reach(&self) -> Reach {
        self.reach
    }

    /// Returns the number of messages to read next, or 0 if the scan must end.
    ///
    /// Pages start small, and grow as far as the size of the messages allows.
    pub fn wanted(&self) -> usize {
        let page = self.seen.saturating_mul(4).clamp(FIRST_PAGE, LARGEST_PAGE);
        page.min(Self::PAGE_BYTES.div_ceil(self.typical_bytes)).min(self.left)
    }

    /// Takes a message. Ignores it if no more are [wanted](Self::wanted).
    pub fn visit(&mut self, message: Message) {
        let reason = "windlass can only list such messages on this broker; use the broker's own tools to \
                      change or delete them";
        self.visit_at(message, StorageKey::Fixed(reason));
    }

    /// Takes a message with the key by which a tool can [change](super::Tools::change) it.
    pub fn visit_at(&mut self, message: Message, key: StorageKey) {
        if self.left == 0 {
            return;
        }
        // A message in flight must not be changed, whichever key the backend has passed.
        let key = match key {
            StorageKey::Number(_) | StorageKey::Text(_) | StorageKey::Fixed(_)
                if self.part == Part::InFlight =>
            {
                StorageKey::InFlight(None)
            }
            key => key,
        };
        self.seen += 1;
        self.typical_bytes = message.size().max(self.typical_bytes - self.typical_bytes / LARGEST_PAGE);
        self.left =
            if (self.visit)(message.without_error_header(), key).is_break() { 0 } else { self.left - 1 };
    }

    /// Returns the highest number of messages that the whole rest of the scan may want, in all its pages.
    pub fn left(&self) -> usize {
        self.left
    }
}

impl fmt::Debug for Visitor<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Visitor").field("wanted", &self.wanted()).finish_non_exhaustive()
    }
}

#[test]
fn pages_grow_and_shrink_with_the_size_of_their_messages() {
    let mut ignore = |_, _| ControlFlow::Continue(());
    let mut visitor = Visitor::new(Part::Ready, Reach::Browsed, 5_000, &mut ignore);
    let mut after = |count, bytes| {
        let message = Message::new(vec![0; bytes]);
        (0..count).for_each(|_| visitor.visit(message.clone()));
        visitor.wanted()
    };
    let pages = [(0, 0), (10, 100), (500, 100), (1, 1 << 20), (1, 64 << 20), (4_485, 100), (9, 100)];
    assert_eq!(pages.map(|(count, bytes)| after(count, bytes)), [10, 40, 500, 8, 1, 3, 0]);
}

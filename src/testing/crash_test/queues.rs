//! The contents of the broker after a run.

use crate::message::Message;

/// The queues of the broker at the end of a run, for the assertion.
#[derive(Debug, Clone)]
pub struct Queues {
    pub(super) contents: Vec<(String, Vec<Message>)>,
    pub(super) dead_letters: Vec<(String, Message)>,
}

impl Queues {
    /// Returns the messages in a queue that the service does not consume, oldest first. They include the delayed ones.
    ///
    /// A crash can repeat a publish, so compare the ids or the payloads as a set.
    ///
    /// # Panics
    ///
    /// If the queue does not exist, so that a misspelled name fails the test.
    #[track_caller]
    pub fn messages(&self, queue: &str) -> Vec<Message> {
        let found = self.contents.iter().find(|(name, _)| name == queue);
        let Some((_, messages)) = found else {
            panic!("queue {queue:?} does not exist; create it with `CrashTest::queue`");
        };
        messages.clone()
    }

    /// Returns the messages that the service has dead-lettered from a queue, oldest first.
    ///
    /// Without [`allow_dead_letters`](super::CrashTest::allow_dead_letters), such a message fails the run before the assertion.
    ///
    /// # Panics
    ///
    /// If the queue does not exist.
    #[track_caller]
    pub fn dead_letters(&self, queue: &str) -> Vec<Message> {
        self.messages(queue);
        self.dead_letters.iter().filter(|(name, _)| name == queue).map(|(_, letter)| letter.clone()).collect()
    }
}

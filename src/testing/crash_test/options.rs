//! The settings of a crash test.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::message::Message;

#[derive(Debug)]
pub(super) struct Options {
    /// The messages of the test, each with its queue.
    pub(super) messages: Vec<(String, Message)>,
    pub(super) queues: Vec<String>,
    /// The keyed queues, with their limits.
    pub(super) keyed: Vec<(String, u32)>,
    /// The queues whose messages keep their order.
    pub(super) serial: BTreeSet<String>,
    pub(super) seeds: u64,
    pub(super) replay: Option<String>,
    pub(super) timeout: Duration,
    pub(super) longest_delay: Duration,
    pub(super) allows_dead_letters: bool,
    pub(super) has_second_instance: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            messages: Vec::new(),
            queues: Vec::new(),
            keyed: Vec::new(),
            serial: BTreeSet::new(),
            seeds: 100,
            replay: None,
            timeout: Duration::from_secs(10),
            longest_delay: Duration::from_secs(30 * 60),
            allows_dead_letters: false,
            has_second_instance: true,
        }
    }
}

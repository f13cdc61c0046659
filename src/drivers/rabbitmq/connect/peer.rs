//! Reads the frames of the broker before lapin does, for the facts that lapin hides and the closes that it mishandles.
//!
//! `frame_repair.rs` passes each method frame to `Peer::filter`. A *refusal* is a `channel.close` with an error,
//! which is how the broker rejects a command. lapin gets it with the code for success, so callers must take the reason
//! from here, as `Channel::run` does. The *greeting* is the broker's first frame, `connection.start`.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use lapin::protocol::constants::REPLY_SUCCESS;
use lapin::protocol::{AMQPClass, AMQPError, AMQPErrorKind, AMQPSoftError, channel, connection, parse_class};
use parking_lot::{Mutex, MutexGuard};

use crate::drivers::rabbitmq::rules::declaration::Version;

/// The size of a frame header: type, channel and length.
const HEAD: usize = 7;

/// The error with which the broker has closed a channel, once it has.
pub(super) type Refusal = Arc<OnceLock<AMQPError>>;

/// The broker at the other end of one connection.
#[derive(Default)]
pub(super) struct Peer {
    greeting: OnceLock<connection::Start>,
    /// Has an entry for the latest channel with each number.
    refusals: Mutex<HashMap<u16, Refusal>>,
    /// True if the broker has closed a channel for a missing permission. Perhaps the login has expired.
    has_forbidden: AtomicBool,
}

impl Peer {
    /// Notes a method frame, and may change it. Returns false if lapin must not get the frame.
    pub(super) fn filter(&self, frame: &mut [u8]) -> bool {
        // The type, the channel number, the length and the class. Only `connection` (10) and `channel` (20) matter.
        let [_, high, low, _, _, _, _, 0, 10 | 20, ..] = *frame else { return true };
        let Ok((_, method)) = parse_class(&frame[HEAD..]) else { return true };
        let number = u16::from_be_bytes([high, low]);
        match method {
            AMQPClass::Connection(connection::AMQPMethod::Start(greeting)) => {
                drop(self.greeting.set(greeting))
            }
            AMQPClass::Channel(channel::AMQPMethod::OpenOk(_)) => {
                self.refusals().insert(number, Refusal::default());
            }
            // lapin would log an error, although a refusal is often the expected reply. So it gets a normal close.
            AMQPClass::Channel(channel::AMQPMethod::Close(close)) => {
                let Ok(error) = AMQPError::try_from(close) else { return true };
                let is_forbidden = *error.kind() == AMQPErrorKind::Soft(AMQPSoftError::ACCESSREFUSED);
                self.has_forbidden.fetch_or(is_forbidden, Ordering::Relaxed);
                self.refusal(number).get_or_init(|| error);
                // The reply code follows the class and the method, of two bytes each.
                frame[HEAD + 4..HEAD + 6].copy_from_slice(&REPLY_SUCCESS.to_be_bytes());
            }
            // If both sides close a channel at once, each confirms the other's close. lapin has forgotten the channel
            // by then, and would end the whole connection.
            AMQPClass::Channel(channel::AMQPMethod::CloseOk(_)) => {
                return self.refusal(number).get().is_none();
            }
            _ => {}
        }
        true
    }

    fn refusals(&self) -> MutexGuard<'_, HashMap<u16, Refusal>> {
        self.refusals.lock()
    }

    pub(super) fn refusal(&self, channel: u16) -> Refusal {
        Arc::clone(self.refusals().entry(channel).or_default())
    }

    /// Returns how many channel numbers were last used by a channel that the broker has closed.
    pub(super) fn refused_channels(&self) -> usize {
        self.refusals().values().filter(|refusal| refusal.get().is_some()).count()
    }

    /// Returns true if the broker has closed a channel for a missing permission since the last call.
    pub(super) fn take_forbidden(&self) -> bool {
        self.has_forbidden.swap(false, Ordering::Relaxed)
    }

    /// Returns the mechanisms for logging in, separated by spaces. `None` before the broker has replied.
    pub(super) fn mechanisms(&self) -> Option<String> {
        Some(self.greeting.get()?.mechanisms.to_string())
    }

    /// Returns `None` for another product than RabbitMQ.
    pub(super) fn version(&self) -> Option<Version> {
        let properties = self.greeting.get()?.server_properties.inner();
        let text = |name: &str| Some(properties.get(name)?.as_long_string()?.to_string());
        let version =
            text("version").filter(|_| text("product").is_some_and(|name| name.contains("RabbitMQ")))?;
        let mut numbers =
            version.split(|letter: char| !letter.is_ascii_digit()).map(|part| part.parse().ok());
        Some([numbers.next()??, numbers.next()??, numbers.next()??])
    }
}

#[test]
fn only_the_reply_to_a_close_that_crossed_another_is_hidden() {
    let frame = |method: &[u8]| [&[1, 0, 7, 0, 0, 0, method.len() as u8], method, &[0xCE]].concat();
    let (peer, close_ok) = (Peer::default(), [0, 20, 0, 41]);
    for _ in 0..2 {
        assert!(peer.filter(&mut frame(&[0, 20, 0, 11, 0, 0, 0, 0])) && peer.filter(&mut frame(&close_ok)));
        let mut close = frame(&[0, 20, 0, 40, 1, 148, 1, b'x', 0, 0, 0, 0]);
        assert!(peer.filter(&mut close) && close[11..13] == [0, 200]);
        assert_eq!(peer.refusal(7).get().map(AMQPError::get_id), Some(404));
        assert!(!peer.filter(&mut frame(&close_ok)));
    }
}

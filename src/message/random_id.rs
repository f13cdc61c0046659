//! The random id of a message whose program sets none.
//!
//! All its bits come from the kernel. A generator in this process would repeat its ids after a fork, or in the clones of a
//! virtual machine. But the system call can take longer than all the rest of a publish. So the id is chosen at its first
//! use, and a bulk publish gets many with one call.

use std::sync::OnceLock;

use uuid::{Builder, Uuid};

use super::Message;
use super::jitter::JitterSeed;

/// The number of ids for each system call of a bulk publish.
const IDS_PER_CALL: usize = 64;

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

impl Message {
    pub(super) fn with_random_id(self) -> Self {
        self.edit(|content| {
            content.id = Id::Random(OnceLock::new());
            content.jitter_seed = JitterSeed::RandomId;
        })
    }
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

//! Decompresses the bodies that a command shows, in bounded memory.

use windlass::Message;
use windlass::codec::{Codec, Decompress, Raw};

/// The decompressed bytes that one command keeps. A few KiB on the broker can expand to 64 MiB for each message.
const MAX_BYTES: usize = 16 << 20;

/// The start of each body that is kept after that.
const MIN_BYTES: usize = 4 << 10;

/// A message to show.
pub(crate) struct Shown {
    pub(crate) message: Message,
    /// The decompressed body, or the reason why there is none. `None` if the body is not compressed.
    pub(crate) plain: Option<Result<Plain, String>>,
}

pub(crate) struct Plain {
    pub(crate) start: Vec<u8>,
    /// The size of the whole body.
    pub(crate) bytes: usize,
}

impl Shown {
    pub(crate) fn all(messages: Vec<Message>) -> Vec<Self> {
        let mut room = MAX_BYTES;
        let show = |message: Message| {
            let plain = match Decompress::new(Raw).decode(&message) {
                Ok(body) if body == message.body() => None,
                Ok(body) => {
                    let start = start(&body, room.max(MIN_BYTES)).to_vec();
                    room = room.saturating_sub(start.len());
                    Some(Ok(Plain { start, bytes: body.len() }))
                }
                Err(error) => Some(Err(error.to_string())),
            };
            Self { message, plain }
        };
        messages.into_iter().map(show).collect()
    }

    pub(crate) fn body(&self) -> &[u8] {
        match &self.plain {
            Some(Ok(plain)) => &plain.start,
            _ => self.message.body(),
        }
    }

    /// Returns the reason if the first `shown` bytes of [`body`](Self::body) are not the whole plain body.
    pub(crate) fn note(&self, shown: usize) -> Option<String> {
        let (bytes, fault) = match &self.plain {
            Some(Ok(plain)) => (plain.bytes, None),
            Some(Err(error)) => (self.body().len(), Some(format!("not decompressed: {error}"))),
            None => (self.body().len(), None),
        };
        let fix = match self.body().len() == bytes {
            true => "`--full` shows the whole body",
            false => "`dlq export` writes the whole body, as it was sent",
        };
        let cut = (shown < bytes).then(|| format!("only the first {shown} of {bytes} bytes; {fix}"));
        fault.into_iter().chain(cut).reduce(|fault, cut| format!("{fault}; {cut}"))
    }
}

/// Returns at most `bytes` bytes. Does not cut a character, so that a text stays a text.
pub(crate) fn start(body: &[u8], bytes: usize) -> &[u8] {
    let Some(start) = body.get(..bytes).filter(|_| bytes < body.len()) else { return body };
    match str::from_utf8(start) {
        Err(error) if error.error_len().is_none() => &start[..error.valid_up_to()],
        _ => start,
    }
}

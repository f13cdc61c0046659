//! Decompresses and decodes the bodies that a command shows, in bounded memory.

use std::borrow::Cow;

use windlass::Message;
use windlass::codec::{Codec, Decompress, Raw, RecordViewer, SchemaId};
use windlass::text::Charset;

use super::errors::explain;

/// The decompressed bytes that one command keeps. A few KiB on the broker can expand to 64 MiB for each message.
const MAX_BYTES: usize = 16 << 20;

/// The start of each body that is kept after that.
const MIN_BYTES: usize = 4 << 10;

/// A message to show.
pub(crate) struct Shown {
    pub(crate) message: Message,
    /// The decompressed body, or the reason why there is none. `None` if the body is not compressed.
    pub(crate) plain: Option<Result<Plain, String>>,
    /// The body in UTF-8, if it is a text in another charset.
    text: Option<Plain>,
    /// The body and the key, if they have schema ids.
    pub(crate) decoded: Option<Decoded>,
    pub(crate) key: Option<Decoded>,
}

/// The kept part of a decompressed or transcoded body.
pub(crate) struct Plain {
    pub(crate) start: Vec<u8>,
    /// The size of the whole body.
    pub(crate) bytes: usize,
}

impl Plain {
    /// Keeps as much of the body as `budget` allows, but at least `MIN_BYTES`, and subtracts that from `budget`.
    fn new(body: &[u8], budget: &mut usize) -> Self {
        let start = start(body, MIN_BYTES.max(*budget)).to_vec();
        *budget = budget.saturating_sub(start.len());
        Self { start, bytes: body.len() }
    }
}

/// A body or a key that has a schema id.
pub(crate) struct Decoded {
    pub(crate) id: SchemaId,
    /// The JSON, or the reason why there is none. `None` without a registry.
    pub(crate) result: Option<Result<String, String>>,
}

impl Decoded {
    async fn new(
        id: Option<SchemaId>,
        decoding: Option<impl Future<Output = windlass::Result<String>>>,
        budget: &mut usize,
    ) -> Option<Self> {
        let id = id?;
        let Some(decoding) = decoding else { return Some(Self { id, result: None }) };
        let result = match decoding.await {
            Ok(json) if json.len() > MIN_BYTES.max(*budget) => Err(format!(
                "the decoded output exceeds the limit of {MAX_BYTES} bytes; select fewer messages with \
                 `--limit` or `--id`"
            )),
            Ok(json) => {
                *budget = budget.saturating_sub(json.len());
                Ok(json)
            }
            Err(error) => Err(explain(&error)),
        };
        Some(Self { id, result: Some(result) })
    }

    pub(crate) fn json(&self) -> Option<&str> {
        self.result.as_ref()?.as_deref().ok()
    }

    /// Returns the reason why there is no JSON.
    pub(crate) fn error_text(&self) -> Option<&str> {
        match &self.result {
            Some(result) => result.as_ref().err().map(String::as_str),
            None => Some("no schema registry is configured; pass `--registry-url`"),
        }
    }
}

impl Shown {
    pub(crate) async fn all(messages: Vec<Message>, viewer: Option<&RecordViewer>) -> Vec<Self> {
        let mut budget = MAX_BYTES;
        let mut json_budget = MAX_BYTES;
        let mut all = Vec::new();
        for message in messages {
            let body = Decompress::new(Raw).decode(&message);
            let text = match body.as_ref().ok().and_then(|body| Charset::of(&message).ok()?.decode(body).ok())
            {
                Some(Cow::Owned(text)) => Some(Plain::new(text.as_bytes(), &mut budget)),
                Some(Cow::Borrowed(_)) | None => None,
            };
            let plain = match body {
                Ok(body) if body == message.body() => None,
                Ok(body) => Some(Ok(Plain::new(&body, &mut budget))),
                Err(error) => Some(Err(error.to_string())),
            };
            // The start of the body has the id, so it is not decompressed again.
            let id = match &plain {
                Some(Ok(plain)) => {
                    let start = start(&plain.start, MIN_BYTES).to_vec();
                    SchemaId::of(&message.clone().with_body(start).with_content_encoding("identity"))
                }
                Some(Err(_)) => None,
                None => SchemaId::of(&message),
            };
            let decoded =
                Decoded::new(id, viewer.map(|viewer| viewer.body(&message)), &mut json_budget).await;
            let key = viewer.map(|viewer| viewer.key(&message));
            let key = Decoded::new(SchemaId::of_key(&message), key, &mut json_budget).await;
            all.push(Self { message, plain, text, decoded, key });
        }
        all
    }

    fn json(&self) -> Option<&str> {
        self.decoded.as_ref()?.json()
    }

    fn readable(&self) -> Option<Result<&Plain, &String>> {
        self.text.as_ref().map(Ok).or(self.plain.as_ref().map(Result::as_ref))
    }

    /// Returns the most readable form of the body: decoded, transcoded, decompressed, or as it was sent.
    pub(crate) fn body(&self) -> &[u8] {
        match (self.json(), self.readable()) {
            (Some(json), _) => json.as_bytes(),
            (_, Some(Ok(plain))) => &plain.start,
            _ => self.message.body(),
        }
    }

    /// Returns the reason if the first `shown` bytes of [`body`](Self::body) are not the whole plain body.
    pub(crate) fn note(&self, shown: usize) -> Option<String> {
        let (bytes, error_text) = match self.readable() {
            Some(Ok(plain)) if self.json().is_none() => (plain.bytes, None),
            Some(Err(error)) => (self.body().len(), Some(format!("not decompressed: {error}"))),
            _ => (self.body().len(), None),
        };
        let fix = match self.body().len() == bytes {
            true => "`--full` shows the whole body",
            false => "`dlq export` writes the whole body, still compressed",
        };
        let cut = (shown < bytes).then(|| format!("showing only the first {shown} of {bytes} bytes; {fix}"));
        error_text.into_iter().chain(cut).reduce(|error_text, cut| format!("{error_text}; {cut}"))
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

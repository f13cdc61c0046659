//! The page of a single message, which is a dead letter or waits in its queue.

use std::borrow::Cow;

use askama::Template;

use super::selection::Selection;
use super::text::{self, Body, number, start};
use super::{App, Frame};
#[cfg(feature = "confluent-avro")]
use crate::codec::RecordViewer;
use crate::codec::SchemaId;
use crate::codec::charset::readable_body;
use crate::codec::compression::MAX_BYTES;
use crate::error::{Chain, Result};
use crate::message::Message;

/// The limits for the shown headers: their number, and the length of each name and value.
const MAX_HEADERS: usize = 50;
const MAX_NAME: usize = 100;
const MAX_VALUE: usize = 1_100;

/// Replaces each of these limits if the user asks for the whole message.
const WHOLE: usize = 1 << 20;

#[derive(Template)]
#[template(path = "message.html")]
pub(super) struct MessagePage {
    frame: Frame,
    /// Selects only this message.
    selection: Selection,
    id: String,
    /// The label and the value of each row above the headers.
    facts: Vec<(&'static str, String)>,
    headers: Vec<(String, String)>,
    more_headers: usize,
    /// True if the id, a fact or a header is cut.
    has_cut_text: bool,
    /// The URL of this page with long texts in full, unless it has them.
    whole: Option<String>,
    body: Body,
    bytes: String,
}

impl MessagePage {
    /// `all` selects the list that has the message. `facts` describe its state.
    pub(super) async fn new(
        app: &App,
        all: &Selection,
        is_whole: bool,
        message: &Message,
        facts: impl IntoIterator<Item = (&'static str, Option<String>)>,
    ) -> Self {
        let (decoded, key) = tokio::join!(app.records.body(message), app.records.key(message));
        let body = readable_body(message, MAX_BYTES);
        let properties = [
            ("Priority", message.priority().map(|priority| priority.to_string())),
            ("Content type", message.content_type().map(Into::into)),
            ("Encoding", message.content_encoding().map(Into::into)),
            ("Correlation id", message.correlation_id().map(Into::into)),
            ("Route", message.route().map(|route| format!("{} / {}", route.exchange, route.key))),
            ("Not decompressed", body.as_ref().err().map(ToString::to_string)),
            ("Schema id", decoded.id.map(|id| id.to_string())),
            ("Not decoded", decoded.fault()),
            ("Key schema id", key.id.map(|id| id.to_string())),
            ("Key", key.json().map(Into::into)),
            ("Key not decoded", key.fault()),
        ];
        let (room, mut has_cut_text) = (|usual| if is_whole { WHOLE } else { usual }, false);
        let mut fit = |text: &str, usual| {
            let shown = start(text, room(usual));
            has_cut_text |= shown != text;
            shown
        };
        let id = fit(&text::id(message, WHOLE), 200);
        let facts = facts.into_iter().chain(properties);
        let facts = facts.filter_map(|(name, value)| Some((name, fit(&value?, MAX_VALUE)))).collect();
        let headers = message.headers().iter().take(room(MAX_HEADERS));
        let headers = Vec::from_iter(
            headers.map(|(name, value)| (fit(name, MAX_NAME), fit(&text::header(value), MAX_VALUE))),
        );
        let body = body.unwrap_or(Cow::Borrowed(message.body()));
        let shown = decoded.json().map_or(&*body, str::as_bytes);
        let (selection, page) = (all.only(message), if all.list.is_some() { "message" } else { "letter" });
        Self {
            frame: app.frame(),
            whole: (!is_whole).then(|| Selection { whole: true, ..selection.clone() }.url(page)),
            selection,
            id,
            facts,
            more_headers: message.headers().len() - headers.len(),
            headers,
            has_cut_text,
            body: if is_whole { Body::whole(shown) } else { Body::new(shown) },
            bytes: number(body.len() as u64),
        }
    }
}

/// Decodes the messages whose schemas are in a schema registry.
#[derive(Clone, Default)]
pub(super) struct Records {
    #[cfg(feature = "confluent-avro")]
    pub(super) viewer: Option<RecordViewer>,
}

/// A body or a key, with its schema id.
pub(super) struct Decoded {
    pub(super) id: Option<SchemaId>,
    /// `None` without an id or without a registry.
    json: Option<Result<String>>,
}

impl Records {
    pub(super) async fn body(&self, message: &Message) -> Decoded {
        let id = SchemaId::of(message);
        #[cfg(feature = "confluent-avro")]
        if let (Some(_), Some(viewer)) = (id, &self.viewer) {
            return Decoded { id, json: Some(viewer.body(message).await) };
        }
        Decoded { id, json: None }
    }

    pub(super) async fn key(&self, message: &Message) -> Decoded {
        let id = SchemaId::of_key(message);
        #[cfg(feature = "confluent-avro")]
        if let (Some(_), Some(viewer)) = (id, &self.viewer) {
            return Decoded { id, json: Some(viewer.key(message).await) };
        }
        Decoded { id, json: None }
    }
}

impl Decoded {
    fn json(&self) -> Option<&str> {
        self.json.as_ref()?.as_deref().ok()
    }

    /// Returns the reason why there is an id, but no JSON.
    pub(super) fn fault(&self) -> Option<String> {
        let unset = "no schema registry is configured; pass `--registry-url` (for an embedded dashboard, use \
                     `Dashboard::record_viewer`)";
        match &self.json {
            Some(json) => json.as_ref().err().map(|error| Chain(error).to_string()),
            None => self.id.map(|_| unset.into()),
        }
    }
}

//! Decodes the messages whose schemas are in a schema registry.

#[cfg(feature = "confluent-avro")]
use crate::codec::RecordViewer;
use crate::codec::SchemaId;
use crate::error::{Chain, Result};
use crate::message::Message;

#[derive(Clone, Default)]
pub(super) struct Records {
    #[cfg(feature = "confluent-avro")]
    pub(super) viewer: Option<RecordViewer>,
}

/// A body or a key.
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
    pub(super) fn json(&self) -> Option<&str> {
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

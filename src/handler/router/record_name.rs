//! Takes the kind from the name of an Avro record, for which its schema must be fetched first.

use std::sync::Arc;

use futures::future::BoxFuture;

use super::Router;
use super::kinds::KindLookup;
use crate::codec::{ConfluentAvro, SchemaId};
use crate::error::BoxError;
use crate::handler::{DecodeAsync, Decoder};
use crate::message::Message;

impl<O> Router<(), O> {
    /// Creates a router that takes the kind from the full name of an Avro record. Needs the feature `confluent-avro`.
    ///
    /// A tombstone has no name, so it goes to the [fallback](Self::fallback).
    /// While the registry is down, records with a new schema are postponed.
    ///
    /// ```
    /// # use windlass::{Context, HandlerError, Router};
    /// # async fn created(_: u64, _: Context) -> Result<(), HandlerError> { Ok(()) }
    /// # fn example(avro: windlass::codec::ConfluentAvro) {
    /// let router = Router::by_record_name(&avro).route_with_codec("shop.OrderCreated", avro.clone(), created);
    /// # }
    /// ```
    pub fn by_record_name(codec: &ConfluentAvro) -> Self {
        let lookup = Decoder::Waiting(Arc::new(SchemaLookup(codec.clone())), None);
        let codec = codec.clone();
        Self { lookup: Some(lookup), ..Self::with_rule(move |message| read(&codec, message)) }
    }
}

fn read(codec: &ConfluentAvro, message: &Message) -> KindLookup<'static> {
    const NO_NAME: &str = "the message is a tombstone or is not an Avro record, so it has no record name to \
        route by; add a `fallback` to handle such messages";
    match codec.known_record_name(message) {
        Ok(Some(name)) => KindLookup::Kind(name.into()),
        Ok(None) => KindLookup::Missing(NO_NAME.into()),
        Err(error) if SchemaId::of(message).is_some() => KindLookup::Unreadable(error),
        Err(error) => KindLookup::of_other_format(message, error),
    }
}

struct SchemaLookup(ConfluentAvro);

impl DecodeAsync<()> for SchemaLookup {
    fn start<'a>(&'a self, message: &'a Message) -> BoxFuture<'a, Result<(), BoxError>> {
        Box::pin(async move {
            if SchemaId::of(message).is_some() {
                self.0.record_name(message).await?;
            }
            Ok(())
        })
    }
}

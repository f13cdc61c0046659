//! Lists the parsers that are fuzzed: by the tests of this module, and by `cargo fuzz` in the folder `fuzz`.
//!
//! Each driver has its checks in a file `fuzz.rs`. A check only parses. It opens no connection, and reads no file.

#[cfg(feature = "confluent-avro")]
mod avro;
#[cfg(feature = "json")]
mod definition_files;
#[cfg(feature = "json")]
mod json_lines;
#[cfg(feature = "lz4")]
mod lz4;
#[cfg(any(
    feature = "bullmq",
    feature = "kafka",
    feature = "nats",
    feature = "postgres",
    feature = "redis",
    feature = "sqlite",
    feature = "sqs"
))]
mod properties;
#[cfg(feature = "confluent-protobuf")]
mod protobuf;
#[cfg(test)]
mod tests;

pub use crate::drivers::shared::fuzzing::Parser;

/// Defines a constant and two tests for each parser.
macro_rules! parsers {
    ($($(#[$condition:meta])? $name:ident: $parser:path,)+) => {
        $(
            #[doc = concat!("The target `", stringify!($name), "`.")]
            $(#[$condition])?
            pub mod $name {
                /// The check and its inputs.
                pub const PARSER: super::Parser = $parser;

                #[test]
                fn damaged_samples_do_no_harm() {
                    super::tests::check_damaged_samples(PARSER);
                }

                #[test]
                fn extreme_inputs_do_no_harm() {
                    super::tests::check_extremes(PARSER);
                }
            }
        )+
    };
}

parsers! {
    #[cfg(feature = "amqp10")]
    amqp10_message: crate::drivers::rabbitmq::amqp10::fuzz::MESSAGE,
    #[cfg(feature = "rabbitmq")]
    amqp_frames: crate::drivers::rabbitmq::fuzz::FRAMES,
    #[cfg(feature = "rabbitmq")]
    amqp_headers: crate::drivers::rabbitmq::fuzz::HEADERS,
    #[cfg(feature = "confluent-avro")]
    avro_record: super::avro::RECORD,
    #[cfg(feature = "bullmq")]
    bullmq_job: crate::drivers::redis::bullmq::fuzz::JOB,
    #[cfg(feature = "json")]
    definitions: super::definition_files::FILE,
    #[cfg(feature = "json")]
    json_line: super::json_lines::LINE,
    #[cfg(feature = "kafka")]
    kafka_commit: crate::drivers::kafka::fuzz::COMMIT,
    #[cfg(feature = "kafka")]
    kafka_record: crate::drivers::kafka::fuzz::RECORD,
    #[cfg(feature = "lz4")]
    lz4_body: super::lz4::BODY,
    #[cfg(feature = "nats")]
    nats_headers: crate::drivers::nats::fuzz::HEADERS,
    #[cfg(feature = "nats")]
    nats_wire: crate::drivers::nats::fuzz::WIRE,
    #[cfg(feature = "confluent-protobuf")]
    protobuf_outline: super::protobuf::OUTLINE,
    #[cfg(feature = "redis")]
    redis_entries: crate::drivers::redis::streams::fuzz::ENTRIES,
    #[cfg(feature = "sqs")]
    sqs_message: crate::drivers::sqs::fuzz::MESSAGE,
    #[cfg(any(
        feature = "bullmq",
        feature = "kafka",
        feature = "nats",
        feature = "postgres",
        feature = "redis",
        feature = "sqlite",
        feature = "sqs"
    ))]
    stored_properties: super::properties::PROPERTIES,
    url: crate::drivers::open::fuzz::URL,
}

//! The setting `payload_compression`, and errors for features that are off.

use windlass::ErrorKind;

#[tokio::test]
async fn an_unknown_algorithm_is_refused() {
    let error = windlass::open("memory:?payload_compression=brotli").await.unwrap_err();
    assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains("`zstd`"), "{error}");
}

#[tokio::test]
async fn an_algorithm_works_or_names_its_feature() {
    for (name, feature, is_on) in [
        ("gzip", "gzip", cfg!(feature = "gzip")),
        ("deflate", "gzip", cfg!(feature = "gzip")),
        ("zstd", "zstd", cfg!(feature = "zstd")),
        ("lz4", "lz4", cfg!(feature = "lz4")),
    ] {
        use windlass::codec::{Codec, Decompress, Raw};

        let fix = format!("enable the `{feature}` feature");
        let refusal = windlass::open(&format!("memory:?payload_compression={name}")).await.err();
        assert_eq!(refusal.map(|error| error.to_string().contains(&fix)), (!is_on).then_some(true), "{name}");
        let error = Decompress::new(Raw).decode(&windlass::Message::new("?").with_content_encoding(name));
        assert_eq!(error.unwrap_err().to_string().contains(&fix), !is_on, "{name}");
    }
}

#[cfg(feature = "zstd")]
mod with_zstd {
    use std::time::Duration;

    use futures::TryStreamExt;
    use windlass::codec::{Codec, Json};
    use windlass::connection::{Compression, Settings};
    use windlass::dead_letters::DeadLetters;
    use windlass::handler::Forward;
    use windlass::json_lines::{self, Import};
    use windlass::memory::MemoryBroker;
    use windlass::source::Nack;
    use windlass::transfer::Transfer;
    use windlass::{Broker, Connector, Context, HandlerError, Message, Queue, QueueConsumer};

    use crate::support::receive;

    const ORDERS: Queue<String> = Queue::new("orders");

    fn text() -> String {
        "lamp ".repeat(1_000)
    }

    async fn open() -> Broker {
        let broker = windlass::open("memory:?payload_compression=zstd").await.unwrap();
        broker.create_queue("orders").await.unwrap();
        broker
    }

    #[tokio::test]
    async fn each_way_of_publishing_compresses() {
        let (broker, message) = (open().await, ORDERS.message(&text()).unwrap());
        broker.bind("orders", "events", "#").await.unwrap();
        broker.create_queue("carts").await.unwrap();
        broker.send(&ORDERS, &text()).await.unwrap();
        broker.publish_after("orders", message.clone(), Duration::from_millis(1)).await.unwrap();
        broker.publish_all("orders", [message.clone()]).try_collect::<()>().await.unwrap();
        broker.publish_to("events", "order.paid", message.clone()).await.unwrap();
        broker.publish("carts", "7").await.unwrap();
        let check_out =
            async |_: u32, _: Context| Ok::<_, HandlerError>(Forward::new().send(&ORDERS, &text()));
        let carts = broker.source("carts").await.unwrap();
        let consumer = QueueConsumer::new(carts, Forward::with(broker.clone(), check_out)).start().unwrap();
        let (orders, news) =
            (broker.source("orders").await.unwrap(), broker.subscribe("news").await.unwrap());
        broker.broadcast("news", message).await.unwrap();

        for source in [&orders; 5].into_iter().chain([&news]) {
            let message = receive(source).await.message;
            assert_eq!(
                (message.content_encoding(), message.content_type()),
                (Some("zstd"), Some("application/json"))
            );
            assert!(message.body().len() < 100);
            assert_eq!(Codec::<String>::decode(&Json, &message).unwrap(), text());
        }
        consumer.stop().await;
    }

    #[tokio::test]
    async fn only_bodies_that_gain_and_have_no_encoding_are_compressed() {
        let broker = open().await;
        let source = broker.source("orders").await.unwrap();
        let random = Vec::from_iter((0..100).flat_map(|_| {
            let bytes = uuid::Uuid::new_v4().into_bytes();
            [&bytes[..6], &bytes[9..]].concat()
        }));
        for (number, (sent, is_compressed)) in [
            (Message::new(vec![7; 1_024]), false),
            (Message::new(vec![7; 1_025]), true),
            (Message::new(vec![7; 64 << 20]), true),
            (Message::new(vec![7; (64 << 20) + 1]), false),
            (Message::new(random), false),
            (Message::new(text()).with_content_encoding(""), true),
            (Message::new(text()).with_content_encoding("identity"), false),
            (Message::new(text()).with_content_encoding("br"), false),
            (Message::new(text()).with_header("Content-Encoding", "br"), false),
        ]
        .into_iter()
        .enumerate()
        {
            broker.publish("orders", sent.clone()).await.unwrap();
            let delivery = receive(&source).await;
            let label = if is_compressed { Some("zstd") } else { sent.content_encoding() };
            let found = (delivery.message.content_encoding(), delivery.message.body() != sent.body());
            assert_eq!(found, (label, is_compressed), "case {number}");
            source.ack(delivery.receipt).await.unwrap();
        }
    }

    #[tokio::test]
    async fn copies_keep_their_bytes() {
        let memory = MemoryBroker::new();
        let (orders, parcels, plain) = (memory.queue("orders"), memory.queue("parcels"), memory.broker());
        let shared = plain.clone();
        windlass::register_scheme("packing", move |_| std::future::ready(Ok(shared.clone()))).unwrap();
        let broker = windlass::open("packing:?payload_compression=zstd").await.unwrap();
        plain.publish("orders", text()).await.unwrap();

        let source = broker.source("orders").await.unwrap();
        for nack in [Nack::retry_after(Duration::ZERO, "test"), Nack::dead_letter("test")] {
            source.nack(receive(&source).await.receipt, nack).await.unwrap();
        }
        source.close().await.unwrap();
        let export = json_lines::write(&orders.dead_letters()[0]);
        assert_eq!(DeadLetters::new(&broker, "orders").redrive().await.unwrap().done, 1);
        assert_eq!(Transfer::new(&broker, "orders", &broker, "parcels").run().await.unwrap().moved, 1);
        Import::new(&broker, "parcels").run(export.as_bytes()).await.unwrap();
        broker.publish("parcels", text()).await.unwrap();

        let found = parcels.messages();
        let found =
            Vec::from_iter(found.iter().map(|copy| (copy.content_encoding(), *copy.body() == text())));
        assert_eq!(found, [(None, true), (None, true), (Some("zstd"), false)]);
    }

    #[tokio::test]
    async fn it_is_off_by_default_and_a_field_overrides_the_url() {
        for (url, field, expected) in [
            ("memory:", None, None),
            ("memory:", Some(Compression::Zstd), Some("zstd")),
            ("memory:?payload_compression=zstd", Some(Compression::None), None),
        ] {
            let mut settings = Settings::new(url);
            settings.payload_compression = field;
            let broker = Connector::new(settings).connect().await.unwrap();
            broker.create_queue("orders").await.unwrap();
            broker.publish("orders", text()).await.unwrap();
            assert_eq!(broker.browse("orders", 1).await.unwrap()[0].content_encoding(), expected);
        }
    }
}

//! Compressed bodies on each broker, in the program and in the dashboard.

use serde_json::json;
use windlass::codec::{Codec, Json};
use windlass::source::{Cause, Nack};
use windlass::{ErrorKind, Message};

use crate::program::Program;
use crate::sites::{Site, on_each_broker};
use crate::support::compressed::{gzip, zstd};
use crate::support::receive;
use crate::web::Web;

on_each_broker!(the_setting_makes_a_round_trip);

fn with_compression(url: &str, name: &str) -> String {
    format!("{url}{}payload_compression={name}", if url.contains('?') { '&' } else { '?' })
}

async fn the_setting_makes_a_round_trip(site: Site) {
    if site.broker.system() == "bullmq" {
        let error = windlass::open(&with_compression(&site.url, "gzip")).await.unwrap_err();
        assert!(error.kind() == ErrorKind::Unsupported && error.to_string().contains("remove"), "{error}");
        return;
    }
    let (queue, names, text) = ("compressed", ["deflate", "gzip", "lz4", "zstd"], "lamp ".repeat(1_000));
    site.broker.create_queue(queue).await.unwrap();
    for name in names {
        let broker = windlass::open(&with_compression(&site.url, name)).await.unwrap();
        broker.publish(queue, Json.encode(&text).unwrap().with_id(name)).await.unwrap();
        broker.close().await.unwrap();
    }
    for is_redriven in [false, true] {
        let (source, mut ids) = (site.broker.source(queue).await.unwrap(), Vec::new());
        for _ in names {
            let delivery = receive(&source).await;
            let message = delivery.message;
            assert!(
                message.content_encoding() == Some(message.id()) && message.body().len() < 200,
                "{message:?}"
            );
            assert_eq!(Codec::<String>::decode(&Json, &message).unwrap(), text);
            ids.push(message.id().to_owned());
            source.nack(delivery.receipt, Nack::dead_letter("test")).await.unwrap();
        }
        ids.sort();
        assert_eq!(ids, names);
        source.close().await.unwrap();
        if !is_redriven {
            site.expect_counts(queue, 0, 4).await;
            assert_eq!(site.program.json("dlq redrive compressed --body-contains lamp").await["redriven"], 4);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_builders_of_drivers_follow_the_parameter() {
    let (postgres, redis) = (Site::postgres().await, Site::redis().await);
    let of_postgres =
        windlass::postgres::Postgres::from_url(&with_compression(&postgres.url, "gzip")).unwrap();
    let of_redis = windlass::redis::Redis::new(with_compression(&redis.url, "gzip"));
    for broker in [of_postgres.connect().await.unwrap(), of_redis.connect().await.unwrap()] {
        broker.create_queue("orders").await.unwrap();
        broker.publish("orders", vec![7; 2_000]).await.unwrap();
        assert_eq!(broker.browse("orders", 1).await.unwrap()[0].content_encoding(), Some("gzip"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sqs_keeps_a_text_that_would_grow_in_base64() {
    let site = Site::sqs().await;
    let random = (0..200).flat_map(|_| uuid::Uuid::new_v4().into_bytes()[9..].to_vec());
    let text = String::from_iter(random.map(|byte| char::from(b' ' + byte % 90)));
    assert!(gzip(text.as_bytes()).len() < text.len());
    let broker = windlass::open(&with_compression(&site.url, "gzip")).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    broker.publish("orders", text.clone()).await.unwrap();
    assert_eq!(receive(&broker.source("orders").await.unwrap()).await.message.body(), &text);
}

async fn dead_letters(messages: Vec<Message>) -> (Site, Program) {
    let site = Site::redis().await;
    site.fail("orders", messages, |_| Cause::new("terminal")).await;
    let program = site.program.clone();
    (site, program)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_tools_show_plain_bodies_and_export_the_bytes() {
    let (body, labelled) = (gzip(br#"{"item":"lamp"}"#), |body, id| {
        Message::new(body).with_id(id).with_content_encoding("gzip")
    });
    let messages =
        vec![labelled(body.clone(), "a"), labelled(b"desk".to_vec(), "b"), Message::new("{}").with_id("c")];
    let (_site, program) = dead_letters(messages).await;

    program.run("dlq peek orders --body-contains lamp").await.expect(0, &[r#"{"item":"lamp"}"#]);
    program.run("dlq peek orders --id b").await.expect(0, &["desk", "not decompressed", "not gzip"]);
    let listed = program.json("dlq list orders").await;
    let plain = json!({ "body": r#"{"item":"lamp"}"#, "body_base64": null, "bytes": 15, "is_cut": false });
    assert_eq!((&listed[0]["decompressed"], &listed[0]["body"]), (&plain, &json!(null)));
    assert!(listed[1]["decompressed"]["error"].is_string() && listed[2].get("decompressed").is_none());
    let export = program.run("dlq export orders --id a").await.output;
    assert_eq!(windlass::json_lines::read(export.as_bytes()).unwrap().body(), &body);

    let web = Web::of_program(&program, "dashboard").await;
    assert!(web.get("queue?name=orders&text=lamp").await.contains("1 of 3 dead letters"));
    assert!(web.get("letter?name=orders&id=a").await.contains("lamp"));
    assert!(web.get("letter?name=orders&id=b").await.contains("not gzip"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_keeps_only_the_start_of_many_large_bodies() {
    let large = Message::new(zstd("€".repeat(1 << 20).as_bytes()).repeat(20)).with_content_encoding("zstd");
    let (_site, program) =
        dead_letters(Vec::from_iter((0..20).map(|id| large.clone().with_id(id.to_string())))).await;
    let listed = program.json("dlq list orders").await;
    let plain = Vec::from_iter(listed.as_array().unwrap().iter().map(|letter| &letter["decompressed"]));
    assert!(
        plain.len() == 20 && plain.iter().all(|plain| plain["is_cut"] == true && plain["bytes"] == 60 << 20)
    );
    let sizes = Vec::from_iter(plain.iter().map(|plain| plain["body"].as_str().unwrap().len()));
    assert!(sizes.iter().sum::<usize>() < 17 << 20 && sizes[19] > 4_000, "{sizes:?}");
}

//! The commands say what they cannot keep, and what they leave behind.

use windlass::Message;
use windlass::source::{Cause, SourceOptions};

use crate::sites::{Site, numbered};
use crate::web::Web;

#[tokio::test(flavor = "multi_thread")]
async fn each_command_names_the_caveats_of_its_broker_before_it_acts() {
    let site = Site::nats().await;
    site.fail("orders", numbered(2), |_| Cause::new("terminal")).await;
    site.broker.create_queue("parcels").await.unwrap();
    let web = Web::of_program(&site.program, "dashboard").await;
    assert!(web.get(&web.plan("plan-redrive?name=orders").await).await.contains("Nats-Msg-Id"));

    let redrive = site.program.run("dlq redrive orders --dry-run").await;
    assert!(!redrive.notes.contains("`windlass-subject`"), "the stream has no other readers: {redrive:?}");

    let export = site.program.run("dlq export orders").await.output;
    for option in [" --dry-run", ""] {
        site.program.feed(&format!("publish parcels{option}"), &export).await.expect(0, &["`Nats-Msg-Id`"]);
        for command in ["dlq redrive orders", "move orders parcels"] {
            site.program.run(&format!("{command}{option}")).await.expect(0, &["`Nats-Msg-Id`"]);
        }
    }
    assert_eq!(site.program.feed("publish parcels", "{}").await.notes, "", "a new message is no copy");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redrive_that_only_leaves_messages_behind_is_incomplete() {
    let site = Site::redis().await;
    site.fail("orders", numbered(1), |_| Cause::new("terminal")).await;
    site.broker.publish("orders.dlq", Message::new("{}").with_id("stray")).await.unwrap();
    site.program.run("dlq redrive orders --dry-run").await.expect(0, &["`--id`"]);
    site.program.run("dlq redrive orders").await.expect(0, &["1 of 2", "`--id`"]);
    site.program.run("dlq redrive orders").await.expect(4, &["0 of 1", "`--id`"]);
    site.program.run("dlq redrive orders --id stray").await.expect(0, &["1 of 1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redrive_on_redis_warns_about_other_groups_only_if_there_are_some() {
    let site = Site::redis().await;
    site.fail("orders", numbered(2), |_| Cause::new("terminal")).await;
    for option in ["--dry-run", "--limit 1"] {
        let ran = site.program.run(&format!("dlq redrive orders {option}")).await;
        assert_eq!((ran.code, &*ran.notes), (0, ""));
    }
    let options = SourceOptions::default().with_group("audit");
    let _other = site.broker.source_with("orders", &options).await.unwrap();
    site.program.run("dlq redrive orders").await.expect(0, &["go to a separate stream"]);
}

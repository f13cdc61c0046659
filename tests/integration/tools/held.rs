//! Dead letters that another operator holds, as during a filtered redrive.

use windlass::source::Cause;

use crate::program::Program;
use crate::sites::{Site, numbered, tool_on_each_broker};
use crate::support::receive;

tool_on_each_broker!(held_dead_letters_count_and_an_export_has_them_or_says_so);

async fn held_dead_letters_count_and_an_export_has_them_or_says_so(site: Site) {
    site.fail("held", numbered(6), |_| Cause::new("terminal")).await;
    let source = site.broker.source("held.dlq").await.unwrap();
    let mut held = Vec::new();
    for _ in 0..6 {
        held.push(receive(&source).await);
    }
    site.expect_counts("held", 0, 6).await;

    let export = site.program.run("dlq export held").await;
    match site.name() {
        // These read a message that another consumer has.
        "bullmq" | "kafka" | "nats" => export.expect(0, &["6 of 6 dead letters exported"]),
        _ => export.expect(4, &["6 dead letters were not read"]),
    }
    if site.broker.system() == "rabbitmq" {
        let plain = Program::new(&site.url);
        assert_eq!(plain.json("status held").await[0]["accuracy"]["dead_letters"], "unknown");
        for command in ["dlq summary held", "dlq export held", "dlq redrive held"] {
            plain.run(command).await.expect(4, &["0 of an unknown number of dead letters"]);
        }
    }
    source.close().await.unwrap();
}

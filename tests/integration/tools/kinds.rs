//! The kinds of dead letters, in the program and in the dashboard.

use serde_json::json;
use windlass::Message;

use crate::dashboard::letter;
use crate::sites::Site;
use crate::web::Web;

/// Returns a broker with two paid orders, a created one, and a dead letter without a kind.
async fn shop() -> Site {
    let site = Site::redis().await;
    site.broker.create_queue("orders").await.unwrap();
    let declined = |id| letter(id, "terminal", "declined");
    let letters: [Message; 4] = [
        declined("a").with_header("windlass-cause-kind", "order.paid"),
        declined("b").with_kind("order.paid"),
        declined("c").with_kind("<created>"),
        declined("d"),
    ];
    for letter in letters {
        site.broker.publish("orders.dlq", letter).await.unwrap();
    }
    site
}

#[tokio::test(flavor = "multi_thread")]
async fn the_program_shows_kinds_and_redrives_one() {
    let site = shop().await;
    let program = &site.program;
    program.run("dlq summary orders").await.expect(0, &["kinds", "order.paid (2), <created> (1), 1 more"]);
    let kinds = json!([{ "kind": "order.paid", "count": 2 }, { "kind": "<created>", "count": 1 }]);
    assert_eq!(program.json("dlq summary orders").await["groups"][0]["kinds"], kinds);
    program.run("dlq list orders").await.expect(0, &["kind", "order.paid", "<created>"]);
    let listed = program.json("dlq list orders").await;
    assert_eq!([0, 1, 2].map(|at| &listed[at]["kind"]), ["order.paid", "order.paid", "<created>"]);

    assert_eq!(program.json("dlq redrive orders --kind order.paid").await["redriven"], 2);
    assert_eq!(program.json("dlq purge orders --kind <created> --yes").await["deleted"], 1);
    site.expect_counts("orders", 2, 1).await;
    for command in ["summary orders", "summary orders --json", "list orders", "list orders --json"] {
        let output = program.run(&format!("dlq {command}")).await.output;
        assert!(output.contains("declined") && !output.contains("kind"), "{output}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_dashboard_shows_kinds_and_redrives_one() {
    let site = shop().await;
    let web = Web::of_program(&site.program, "dashboard").await;
    let page = web.get("queue?name=orders").await;
    for text in ["<th>Kinds</th>", "<th>Kind</th>", "message_kind=order%2Epaid", "1 more"] {
        assert!(page.contains(text), "{text}: {page}");
    }
    assert!(!page.contains("<created>"), "{page}");
    assert!(web.get("letter?name=orders&id=a").await.contains("<dt>Kind</dt><dd>order.paid</dd>"));
    assert!(!web.get("queue?name=orders&id=d").await.contains("Kind"));

    let page = web.get("queue?name=orders&message_kind=order.paid").await;
    assert!(page.contains("2 of 4 dead letters"), "{page}");
    web.confirm(&web.plan("plan-redrive?name=orders&message_kind=order.paid").await).await;
    site.expect_counts("orders", 2, 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flag_redrives_the_dead_letters_that_name_no_queue() {
    let site = shop().await;
    site.broker.publish("orders.dlq", "of another program").await.unwrap();
    let of_other_queue = letter("e", "terminal", "declined").with_header("windlass-origin-queue", "parcels");
    site.broker.publish("orders.dlq", of_other_queue).await.unwrap();
    site.program.run("dlq redrive orders").await.expect(0, &["4 of 6", "--include-unknown-origin"]);
    assert_eq!(site.program.json("dlq redrive orders --include-unknown-origin").await["redriven"], 1);
    site.expect_counts("orders", 5, 1).await;
}

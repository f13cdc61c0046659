//! The CLI and the dashboard redrive expired dead letters only on request.

use crate::dashboard::letter;
use crate::sites::Site;
use crate::web::Web;

/// Returns a broker with three dead letters, of which two have expired.
async fn shop() -> Site {
    let site = Site::sqlite().await;
    site.broker.create_queue("orders").await.unwrap();
    for (id, cause) in [("a", "expired"), ("b", "terminal"), ("c", "expired")] {
        site.broker.publish("orders.dlq", letter(id, cause, "busy")).await.unwrap();
    }
    site
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cli_counts_expired_dead_letters_and_names_its_flag() {
    let site = shop().await;
    let program = &site.program;
    assert_eq!(program.json("dlq redrive orders --dry-run").await["expired"], 2);
    let kept = "2 kept, because they have expired";
    program.run("dlq redrive orders").await.expect(0, &["1 of 3", kept, "--include-expired"]);
    let edit = "dlq edit orders --id a --set-header rush=true --yes";
    program.run(edit).await.expect(2, &["has expired", "--include-expired"]);
    program.run(&format!("{edit} --include-expired")).await.expect(0, &[]);
    assert_eq!(program.json("dlq redrive orders --include-expired").await["redriven"], 1);
    site.expect_counts("orders", 3, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_dashboard_counts_expired_dead_letters_and_offers_to_include_them() {
    let site = shop().await;
    let web = Web::of_program(&site.program, "dashboard").await;
    let job = web.plan("plan-redrive?name=orders").await;
    let page = web.get(&job).await;
    for text in ["2 dead letters that had expired", "plan-redrive?name=orders&amp;include_expired=true"] {
        assert!(page.contains(text), "{text}: {page}");
    }
    web.confirm(&job).await;
    site.expect_counts("orders", 1, 2).await;

    let job = web.plan("plan-redrive?name=orders&include_expired=true").await;
    let page = web.get(&job).await;
    assert!(
        page.contains("2 of the selected dead letters had expired") && !page.contains("include_expired"),
        "{page}"
    );
    web.confirm(&job).await;
    site.expect_counts("orders", 3, 0).await;
}

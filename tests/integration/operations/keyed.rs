//! Keyed queues in the CLI and in the dashboard.

use serde_json::json;

use crate::program::Program;
use crate::support::sqlite::File;
use crate::web::Web;

#[tokio::test(flavor = "multi_thread")]
async fn the_tools_create_convert_and_show_a_keyed_queue() {
    let file = File::new();
    let program = Program::new(&file.url());
    program.run("create orders --max-per-key 1").await.expect(0, &[]);
    program.run("status").await.expect(0, &["max per key"]);
    program.feed("publish orders --key <acme>", "1\n2\n").await.expect(0, &[]);
    program.run("publish orders 3 --key small").await.expect(0, &[]);
    let status = &program.json("status orders").await[0];
    assert_eq!([&status["ready"], &status["max_per_key"]], [3, 1]);
    assert_eq!(
        status["busiest_keys"],
        json!([{ "key": "<acme>", "count": 2 }, { "key": "small", "count": 1 }])
    );
    let page = Web::of_program(&program, "dashboard").await.until("queue?name=orders", "Busiest keys").await;
    assert!(page.contains("acme") && !page.contains("<acme>"), "{page}");

    program.run("convert orders").await.expect(2, &["--max-per-key"]);
    program.run("convert orders --plain --read-only").await.expect(2, &["forbids"]);
    program.run("convert orders --plain").await.expect(0, &["is plain"]);
    program.run("create orders --max-per-key 1").await.expect(2, &["windlass convert"]);
    program.run("convert orders --max-per-key 2").await.expect(0, &["0.1.3", "before a rollback"]);
}

//! Priorities in the CLI and in the dashboard.

use windlass::Message;
use windlass::source::Cause;

use crate::sites::Site;
use crate::web::Web;

#[tokio::test(flavor = "multi_thread")]
async fn the_tools_set_priorities_and_show_them_only_if_a_message_has_one() {
    let site = Site::sqlite().await;
    let program = &site.program;
    let letters =
        vec![Message::new("{}").with_id("plain"), Message::new("{}").with_id("urgent").with_priority(9)];
    site.fail("orders", letters, |_| Cause::new("terminal")).await;
    program.run("publish orders 1 --id plain").await.expect(0, &[]);
    program.feed("publish orders --priority 5", "2\n").await.expect(0, &[]);
    program.run("publish orders 3 --id urgent --priority 9").await.expect(0, &[]);
    program.run("publish orders 4 --priority 256").await.expect(2, &["--priority", "255"]);
    let listed = program.json("messages list orders").await;
    assert_eq!([0, 1, 2].map(|at| listed[at]["priority"].as_u64()), [Some(9), Some(5), None]);

    let web = Web::of_program(program, "dashboard").await;
    for (command, list, one) in [("messages", "messages", "message"), ("dlq", "queue", "letter")] {
        program.run(&format!("{command} list orders")).await.expect(0, &[" priority ", " 9 "]);
        program.run(&format!("{command} peek orders --id urgent")).await.expect(0, &[" priority "]);
        assert_eq!(program.json(&format!("{command} list orders --id urgent")).await[0]["priority"], 9);
        let page = web.get(&format!("{list}?name=orders")).await;
        assert!(page.contains(">Priority</th>") && page.contains(r#""Priority">9<"#), "{page}");
        let page = web.get(&format!("{one}?name=orders&id=urgent")).await;
        assert!(page.contains("<dt>Priority</dt><dd>9</dd>"), "{page}");

        for view in ["list", "peek", "list --json"] {
            let output = program.run(&format!("{command} {view} orders --id plain")).await.output;
            assert!(output.contains("plain") && !output.contains("priority"), "{output}");
        }
        for page in [list, one] {
            assert!(!web.get(&format!("{page}?name=orders&id=plain")).await.contains("Priority"));
        }
    }
}

//! The program `windlass`.

use serde_json::{Value, json};
use tokio::process::Command;

use crate::support::bounded;
use crate::{Shop, url};

#[tokio::test]
async fn the_program_shows_redrives_and_purges_the_failed_jobs_of_node() {
    let mut shop = Shop::open(6).await;
    let fail = "for (const item of ['lamp', 'desk', 'sofa']) await kept.queue.add('ship', { item });
        const worker = work('orders', async () => { throw new Error('no stock'); });
        await until(async () => await kept.queue.getFailedCount() === 3);
        await worker.close();";
    shop.node.run(fail).await;
    for (command, pointer, expected) in [
        ("dlq list orders --cause failed", "/2/id", json!("3")),
        ("dlq peek orders --id 2", "/0/headers/windlass-job-name", json!("ship")),
        ("dlq redrive orders --id 2 --rate 100", "/redriven", json!(1)),
        ("status orders", "/0/ready", json!(1)),
        ("status", "/0/dead_letters", json!(2)),
        ("dlq purge orders --all --yes", "/deleted", json!(2)),
        ("dlq list orders", "", json!([])),
    ] {
        let mut program = Command::new(crate::support::built::cli());
        program.args(command.split(' ')).args(["--json", "--url", &url(&shop.server)]).kill_on_drop(true);
        let output = bounded(command, program.output()).await.unwrap();
        assert!(output.status.success(), "{command}: {output:?}");
        let found: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(found.pointer(pointer), Some(&expected), "{command}: {found}");
    }
    assert_eq!(
        shop.node.run("return (await kept.queue.getWaiting())[0].data").await,
        json!({ "item": "desk" })
    );
}

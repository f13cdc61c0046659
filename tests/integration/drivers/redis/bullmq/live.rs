//! The repairs of waiting and failed jobs, as Node sees them.

use serde_json::json;
use windlass::dead_letters::{DeadLetters, Edit};
use windlass::live::{Plan, WaitingMessages};
use windlass::overview::Overview;

use crate::Shop;
use crate::support::until;

with_both_versions!(
    emptying_keeps_schedulers_and_promoting_wakes_node,
    skipped_jobs_are_counted_for_each_reason,
    a_deletion_spares_a_later_job_with_the_same_id,
    an_edited_job_keeps_its_id_and_its_options,
    a_paused_queue_has_a_remark_and_a_promoted_job_no_due_time
);

async fn emptying_keeps_schedulers_and_promoting_wakes_node(
    Shop { mut node, broker, server: _server }: Shop,
) {
    node.run(
        "await kept.queue.add('plain', {}, { deduplication: { id: 'key' } });
        await kept.queue.add('urgent', {}, { priority: 3 });
        await kept.queue.add('later', {}, { delay: 3600000 });
        await kept.queue.upsertJobScheduler('yearly', { pattern: '0 0 29 2 *' });",
    )
    .await;
    let repair = Plan::empty_queue(&broker, "orders", &Default::default()).await.unwrap();
    assert!(repair.caveats()[0].contains("job scheduler"), "{:?}", repair.caveats());
    assert!(repair.caveats()[1].contains("its parent job will stop waiting"), "{:?}", repair.caveats());
    assert_eq!(repair.run().await.unwrap(), 3);
    let left =
        "await kept.queue.add('again', {}, { deduplication: { id: 'key' }, delay: 3600000, jobId: 'again' });
        return (await kept.queue.getJobs()).map((job) => job.name).sort();";
    assert_eq!(node.run(left).await, json!(["again", "yearly"]));

    node.run("kept.worker = work('orders', async (job) => { kept.done = job.name; }, { name: 'one' })").await;
    let has_consumers =
        async || Overview::new(&broker).read().await.unwrap().remove(0).counts.unwrap().has_consumers;
    until("the idle worker is seen", async || has_consumers().await == Some(true)).await;
    let repair = WaitingMessages::new(&broker, "orders").id("again").plan_run_now().await.unwrap();
    assert_eq!(repair.run().await.unwrap(), 1);
    assert_eq!(node.run("return until(() => kept.done)").await, "again");
}

async fn skipped_jobs_are_counted_for_each_reason(Shop { mut node, broker, server: _server }: Shop) {
    node.run(
        "const flows = new bullmq.FlowProducer({ connection });
        for (const name of ['first', 'second']) {
            await flows.add({ name, queueName: 'orders', children: [{ name: 'child', queueName: 'parts' }] });
        }
        await flows.close();
        await kept.queue.upsertJobScheduler('yearly', { pattern: '0 0 29 2 *' });
        await kept.queue.add('plain', {});",
    )
    .await;
    let deletion = WaitingMessages::new(&broker, "orders").all().plan_delete().await.unwrap();
    let caveats = deletion.caveats();
    assert!(caveats[0].starts_with("2 of") && caveats[0].contains("flow parent"), "{caveats:?}");
    assert!(caveats[1].starts_with("1 of") && caveats[1].contains("job scheduler"), "{caveats:?}");

    let emptying = Plan::empty_queue(&broker, "orders", &Default::default()).await.unwrap();
    let caveats = emptying.caveats();
    assert!(caveats[0].contains("flow parent") && caveats[1].contains("job scheduler"), "{caveats:?}");
    assert_eq!(emptying.run().await.unwrap(), 1);

    let error = WaitingMessages::new(&broker, "orders").all().plan_delete().await.unwrap_err().to_string();
    assert!(error.contains("flow parent") && error.contains("job scheduler"), "{error}");
}

async fn a_deletion_spares_a_later_job_with_the_same_id(Shop { mut node, broker, server: _server }: Shop) {
    node.run("await kept.queue.add('old', {}, { jobId: 'user 7', timestamp: Date.now() - 1000 });").await;
    let plan = async || Plan::empty_queue(&broker, "orders", &Default::default()).await.unwrap();
    let outdated = plan().await;
    node.run("await kept.queue.remove('user 7'); await kept.queue.add('new', {}, { jobId: 'user 7' });")
        .await;
    assert_eq!((outdated.count(), outdated.run().await.unwrap()), (1, 0));
    assert_eq!(plan().await.run().await.unwrap(), 1);
}

async fn an_edited_job_keeps_its_id_and_its_options(Shop { mut node, broker, server: _server }: Shop) {
    node.run(
        "await kept.queue.add('ship', { itme: 'lamp' }, { jobId: 'order-7', priority: 2 });
        kept.worker = work('orders', async (job) => {
            if (!job.data.item) throw new Error('no item');
            kept.done = [job.id, job.name, job.data, job.opts.priority];
        });
        await until(() => kept.queue.getFailedCount());",
    )
    .await;
    let edit = Edit::default().with_body(r#"{"item": "lamp"}"#);
    assert_eq!(DeadLetters::new(&broker, "orders").id("order-7").edit(edit).redrive().await.unwrap().done, 1);
    assert_eq!(
        node.run("return until(() => kept.done)").await,
        json!(["order-7", "ship", { "item": "lamp" }, 2])
    );
}

async fn a_paused_queue_has_a_remark_and_a_promoted_job_no_due_time(
    Shop { mut node, broker, server: _server }: Shop,
) {
    node.run("await (await kept.queue.add('later', {}, { delay: 3600000 })).promote()").await;
    let waiting = WaitingMessages::new(&broker, "orders").list().await.unwrap().remove(0);
    assert_eq!((waiting.is_delayed, waiting.due_at), (false, None));
    let remark = async || Overview::new(&broker).read().await.unwrap()[0].remark();
    assert_eq!(remark().await, None);
    node.run("await kept.queue.pause()").await;
    assert!(remark().await.unwrap().contains("paused"));
}

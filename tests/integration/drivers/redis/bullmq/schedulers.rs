//! Schedulers, and the repeatable jobs of BullMQ 5.

use serde_json::json;
use windlass::ErrorKind;

use crate::support::receive;
use crate::{Shop, ack_next, counts, end_leases};

with_both_versions!(
    each_pattern_has_the_same_next_run_as_in_node,
    the_next_run_is_planned_once_and_before_the_handler_starts,
    a_custom_pattern_is_refused_at_the_start_and_left_to_node_later,
);

/// The start is far away, so that both sides compute from the same time.
async fn each_pattern_has_the_same_next_run_as_in_node(mut shop: Shop) {
    let add = "
        const patterns = ['*/15 * * * *', '0/10 * * * * *', '5 4 * * sun', '0 0 L * *', '0 9 * * 1-5', '0 0 13 * 5', '0 0 * * 5L',
            '0 0 * * 1#2', '0 12 ? * MON,WED', '0 0 29 2 *', '0 0 * * 7', '30 1-23/2 * JAN-NOV *', '@daily', '@weekly', '0 4 * * *'];
        kept.repeats = ['2090-03-25T23:00Z', '2090-10-28T23:00Z'].flatMap((start) =>
            patterns.flatMap((pattern) => [undefined, 'Europe/Berlin'].map((tz) => ({ pattern, tz, startDate: Date.parse(start) }))));
        kept.twins = await open('twins');
        for (const queue of [kept.queue, kept.twins]) {
            for (const [id, repeat] of kept.repeats.entries()) await queue.upsertJobScheduler(`s${id}`, repeat);
            await queue.promoteJobs();
        }
        work('twins', async () => {});
        return kept.repeats.length;";
    let (count, source) = (shop.node.run(add).await.as_u64().unwrap(), shop.source().await);
    for _ in 0..count {
        ack_next(&source).await;
    }
    let compare = "await until(async () => await kept.twins.getCompletedCount() === kept.repeats.length);
        const next = async (queue, id) => new Date((await queue.getJobScheduler(`s${id}`)).next).toISOString();
        const runs = await Promise.all(kept.repeats.map(async (repeat, id) => [repeat, await next(kept.queue, id), await next(kept.twins, id)]));
        return runs.filter(([, ours, theirs]) => ours !== theirs);";
    assert_eq!(shop.node.run(compare).await, json!([]));
    assert_eq!(counts(&shop.broker).await, (0, 0, count));
}

async fn the_next_run_is_planned_once_and_before_the_handler_starts(mut shop: Shop) {
    shop.node.run("await kept.queue.upsertJobScheduler('hourly', { every: 3600000 })").await;
    let source = shop.source().await;
    let first = receive(&source).await.message;
    assert_eq!(counts(&shop.broker).await, (0, 1, 1));
    end_leases(&shop.server).await;
    assert_eq!(ack_next(&source).await.id(), first.id());
    assert_eq!(counts(&shop.broker).await, (0, 0, 1));
    shop.node.run("await kept.queue.removeJobScheduler('hourly')").await;
    assert_eq!(counts(&shop.broker).await, (0, 0, 0));
}

async fn a_custom_pattern_is_refused_at_the_start_and_left_to_node_later(mut shop: Shop) {
    let source = shop.source().await;
    let add = "kept.settings = { repeatStrategy: (now, { count }) => now + (count ? 3600000 : 1) };
        await (await open('orders', kept)).upsertJobScheduler('report', { pattern: 'RRULE:FREQ=HOURLY' }, { opts: { removeOnFail: true } });";
    shop.node.run(add).await;
    let error = shop.broker.source("orders").await.err().unwrap();
    let text = error.to_string();
    assert!(
        error.kind() == ErrorKind::Unsupported && text.contains("\"report\"") && text.contains("RRULE"),
        "{text}"
    );

    let postponed = "await until(async () => (await kept.queue.getDelayed())[0]?.attemptsStarted)";
    tokio::select! {
        delivery = source.receive() => panic!("{delivery:?}"),
        _ = shop.node.run(postponed) => source.close().await.unwrap(),
    }
    let work = "await kept.queue.promoteJobs();
        work('orders', async () => {}, { settings: kept.settings });
        await until(() => kept.queue.getCompletedCount())";
    shop.node.run(work).await;
    assert_eq!(counts(&shop.broker).await, (0, 0, 1));
}

#[tokio::test]
async fn a_repeatable_job_of_version_5_goes_on_with_its_data() {
    let mut shop = Shop::open(5).await;
    shop.node
        .run("await kept.queue.add('report', { to: 'ada' }, { repeat: { every: 100, limit: 3 } })")
        .await;
    let source = shop.source().await;
    for _ in 0..3 {
        let message = ack_next(&source).await;
        assert_eq!(
            (windlass::bullmq::job_name(&message), &message.body()[..]),
            ("report", &br#"{"to":"ada"}"#[..])
        );
    }
    assert_eq!(counts(&shop.broker).await, (0, 0, 0));
}

#[tokio::test]
async fn a_repeatable_job_with_the_old_key_is_refused() {
    let mut shop = Shop::open(5).await;
    let add = "await redis.zadd('bull:orders:repeat', Date.now(), 'report::::0 3 * * *');
        await kept.queue.add('report', {}, { repeat: { pattern: '0 3 * * *' } });";
    shop.node.run(add).await;
    let text = shop.broker.source("orders").await.err().unwrap().to_string();
    assert!(text.contains("report::::0 3 * * *") && text.contains("`upsertJobScheduler`"), "{text}");
}

/// The ids of a repeatable job have whole intervals, and `repeat.offset` has the rest. Up to 5.58, so have a scheduler's.
#[tokio::test]
async fn an_interval_counts_from_the_first_run() {
    for add in [
        "kept.queue.add('report', {}, { repeat: { every: 3600000, immediately: true } })",
        "kept.queue.upsertJobScheduler('report', { every: 3600000 })",
    ] {
        let mut shop = Shop::open(5).await;
        shop.node.run(&format!("kept.start = (await {add}).timestamp")).await;
        let source = shop.source().await;
        for hours in 1..=3 {
            ack_next(&source).await;
            let next = "const [, score] = await redis.zrange('bull:orders:delayed', 0, 0, 'WITHSCORES');
                await kept.queue.promoteJobs();
                return Math.round((score / 4096 - kept.start) / 10000) / 360;";
            assert_eq!(shop.node.run(next).await, hours, "{add}");
        }
    }
}

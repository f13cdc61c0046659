//! The events that BullMQ for Node causes, as an operator's tool or as an earlier worker.

use crate::drill::{Drill, Load, QUEUE};
use crate::redis::bullmq::DRIVER;
use crate::support::bullmq::Node;
use crate::support::redis::start;
use crate::support::{Logs, Server};

/// Finishes one job in each way, and copies both until there are 50,000 of each.
const ADD_HISTORY: &str = "
    const jobs = { completed: await kept.queue.add('good', 0), failed: await kept.queue.add('bad', 0) };
    const worker = work('orders', async (job) => { if (job.name === 'bad') throw new Error('test'); }, kept.options);
    await until(() => jobs.failed.isFailed());
    await worker.close();
    const copy = `for number = 2, 50000 do
        local id = ARGV[2] .. number
        redis.call('COPY', ARGV[1] .. ARGV[3], ARGV[1] .. id)
        redis.call('ZADD', ARGV[1] .. ARGV[2], number, id)
    end`;
    for (const [state, job] of Object.entries(jobs)) await redis.eval(copy, 0, '{bull}:orders:', state, job.id);
";

/// A server with the queue, which Node has created and keeps as `kept.queue`.
struct Shared {
    /// Comes first, so that it ends before its server.
    node: Node,
    server: Server,
}

impl Shared {
    async fn open() -> Self {
        let server = start(&[]).await;
        let mut node = Node::start(6, server.port());
        node.run("kept.options = { prefix: '{bull}' }; kept.queue = await open('orders', kept.options)")
            .await;
        Self { node, server }
    }

    async fn drill(&self, logs: &Logs) -> Drill {
        Drill::start(&DRIVER.url("", &[&self.server]), logs, Load::Busy).await
    }

    async fn count(&mut self, state: &str) -> u64 {
        self.node.run(&format!("return kept.queue.getJobCountByTypes('{state}')")).await.as_u64().unwrap()
    }
}

pub(crate) async fn pause(logs: &Logs) -> String {
    let mut shared = Shared::open().await;
    let mut drill = shared.drill(logs).await;
    shared.node.run("await kept.queue.pause()").await;
    drill.holds().await;
    shared.node.run("await kept.queue.resume()").await;
    drill.finish().await
}

pub(crate) async fn drain(logs: &Logs) -> String {
    let mut shared = Shared::open().await;
    let mut drill = shared.drill(logs).await;
    drill.add_backlog().await;
    let before = shared.count("waiting").await;
    shared.node.run("await kept.queue.drain(true)").await;
    drill.may_have_lost();
    assert!(shared.count("waiting").await < before / 2);
    drill.finish().await
}

pub(crate) async fn obliterate(logs: &Logs) -> String {
    let mut shared = Shared::open().await;
    let mut drill = shared.drill(logs).await;
    drill.stops(async { _ = shared.node.run("await kept.queue.obliterate({ force: true })").await }).await;
    drill.names("does not exist").await;
    drill.may_have_lost();
    drill.broker.create_queue(QUEUE).await.unwrap();
    drill.finish().await
}

/// The worker finishes no job, and no other worker for Node looks for stalled ones.
pub(crate) async fn kill_worker(logs: &Logs) -> String {
    let mut shared = Shared::open().await;
    let drill = shared.drill(logs).await;
    let backlog = drill.add_backlog().await;
    let hold = "let held = 0;
        const options = { ...kept.options, concurrency: 50, lockDuration: 5000, skipStalledCheck: true };
        work('orders', () => new Promise(() => held++), options);
        await until(() => held === 50)";
    shared.node.run(hold).await;
    drop(shared.node);
    drill.until_handled(backlog).await;
    drill.finish().await
}

pub(crate) async fn keep_history(logs: &Logs) -> String {
    let mut shared = Shared::open().await;
    shared.node.run(ADD_HISTORY).await;
    let drill = shared.drill(logs).await;
    drill.burst().await;
    let seen = drill.finish().await;
    assert_eq!((shared.count("completed").await, shared.count("failed").await), (50_000, 50_000));
    seen
}

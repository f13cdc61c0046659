//! The events of Redis, which Redis Streams and BullMQ share. This file lists all, and has those of a single server.

mod cluster;
mod replica;
mod sentinel;

use crate::drill::{Drill, LEASE, Load, QUEUE};
use crate::server::{NO_SPACE, jump_clock, set_disk_full};
use crate::support::redis::{plain, run, start, url};
use crate::support::{Logs, Server, until};

/// A driver that keeps its queues in Redis.
#[derive(Clone, Copy)]
pub(crate) struct Driver {
    scheme: &'static str,
    parameters: &'static str,
    /// The key that shows that the queue exists.
    key: &'static str,
}

macro_rules! on_redis {
    ($module:ident, $broker:literal, $driver:expr, $logs:ident; $($own:tt)*) => {
        pub(crate) mod $module {
            use super::Driver;
            use crate::drill::Load::{Busy, Idle};
            use crate::server;

            pub(crate) const DRIVER: Driver = $driver;

            crate::table::drills! {
                $broker, $logs;
                long late_start "the service starts before its broker" => DRIVER.alone(async |node, url| server::late_start(node, url, $logs).await);
                long loading "the service starts while Redis loads its data" => DRIVER.start_while_loading($logs);
                long busy_script "the service starts while a script blocks Redis" => DRIVER.start_while_busy($logs);
                long restart "the server crashes and restarts" => DRIVER.alone(async |node, url| server::restart(node, url, $logs, Busy).await);
                long idle_restart "the same, while idle" => DRIVER.alone(async |node, url| server::restart(node, url, $logs, Idle).await);
                long freeze "the server freezes" => DRIVER.alone(async |node, url| server::freeze(node, url, $logs).await);
                long killed_primary "the primary dies, and a replica takes over" => DRIVER.kill_watched_primary($logs);
                long killed_primary_of_cluster "the primary dies in a cluster" => DRIVER.kill_primary_of_cluster($logs);
                long frozen_primary "the primary freezes, and a replica takes over" => DRIVER.freeze_watched_primary($logs);
                long frozen_primary_of_cluster "the primary freezes in a cluster" => DRIVER.freeze_primary_of_cluster($logs, Busy);
                long idle_frozen_primary_of_cluster "the primary freezes in a cluster, while idle" => DRIVER.freeze_primary_of_cluster($logs, Idle);
                long switchover "a planned switchover" => DRIVER.switch_over_with_sentinel($logs, Busy);
                long idle_switchover "a planned switchover, while idle" => DRIVER.switch_over_with_sentinel($logs, Idle);
                long switchover_in_cluster "a planned switchover in a cluster" => DRIVER.switch_over_in_cluster($logs, Busy);
                long idle_switchover_in_cluster "a planned switchover in a cluster, while idle" => DRIVER.switch_over_in_cluster($logs, Idle);
                long handover "`FAILOVER`, with both servers in the URL" => DRIVER.hand_over($logs, Busy);
                long idle_handover "`FAILOVER`, with both servers in the URL, while idle" => DRIVER.hand_over($logs, Idle);
                long demoted "the first server of the URL is demoted by hand" => DRIVER.demote($logs, Busy);
                long idle_demoted "the first server of the URL is demoted by hand, while idle" => DRIVER.demote($logs, Idle);
                long read_only "the only server of the URL is read-only for a while" => DRIVER.hand_over_and_back($logs, Busy);
                long idle_read_only "the only server of the URL is read-only for a while, while idle" => DRIVER.hand_over_and_back($logs, Idle);
                long moved_slot "the slot of the queue moves" => DRIVER.move_slot($logs, Busy);
                long idle_moved_slot "the slot of the queue moves, while idle" => DRIVER.move_slot($logs, Idle);
                long full_disk "the disk is full" => DRIVER.fill_disk($logs);
                long memory_limit "the memory is full" => DRIVER.fill_memory($logs);
                long clock_jump "the server's clock jumps forward" => DRIVER.jump_clock($logs);
                long permission "a permission goes and returns" => DRIVER.revoke($logs);
                long recreated "the queue is deleted and created again" => DRIVER.recreate($logs);
                $($own)*
            }
        }
    };
}

on_redis! {
    streams, "Redis", Driver { scheme: "redis", parameters: "", key: "orders" }, logs;
    long emptied "an operator empties the queue" => DRIVER.trim(logs);
    long edited "an operator destroys the group" =>
        DRIVER.go_on(logs, redis::cmd("XGROUP").arg(&["DESTROY", "orders", "windlass"]));
    long leftovers "earlier clients have left their names" =>
        DRIVER.go_on(logs, redis::cmd("EVAL").arg(super::ADD_NAMES).arg(1).arg("orders"));
}

on_redis! {
    bullmq, "BullMQ", Driver { scheme: "bullmq", parameters: "&prefix=%7Bbull%7D", key: "{bull}:orders:meta" }, logs;
    long emptied "an operator empties the queue" => crate::bullmq::drain(logs);
    long paused "an operator pauses and resumes the queue" => crate::bullmq::pause(logs);
    long obliterated "an operator obliterates the queue, and it is created again" => crate::bullmq::obliterate(logs);
    long dead_worker "a worker for Node dies with its jobs" => crate::bullmq::kill_worker(logs);
    long leftovers "earlier workers have left 100,000 finished jobs" => crate::bullmq::keep_history(logs);
}

const ADD_NAMES: &str =
    "for name = 1, 20000 do redis.call('XGROUP', 'CREATECONSUMER', KEYS[1], 'windlass', name) end";

async fn command(server: &Server, command: &str) {
    run::<()>(&plain(server).await, command).await;
}

async fn until_shows(server: &Server, command: &str, text: &str) {
    let mut words = command.split(' ');
    let command = redis::cmd(words.next().unwrap()).arg(words.collect::<Vec<_>>()).take();
    let client = redis::Client::open(url(server)).unwrap();
    until(text, async || {
        // A change of the role can close the connection, even while it opens.
        let Ok(mut redis) = client.get_multiplexed_async_connection().await else { return false };
        command.query_async::<String>(&mut redis).await.is_ok_and(|reply| reply.contains(text))
    })
    .await;
}

impl Driver {
    pub(crate) fn url(self, login: &str, servers: &[&Server]) -> String {
        let hosts: Vec<_> = servers.iter().map(|server| format!("127.0.0.1:{}", server.port())).collect();
        format!("{}://{login}{}?{LEASE}&wait_for_replicas=0{}", self.scheme, hosts.join(","), self.parameters)
    }

    async fn alone(self, event: impl AsyncFnOnce(&Server, &str) -> String) -> String {
        let server = start(&[]).await;
        event(&server, &self.url("", &[&server])).await
    }

    async fn start_while_loading(self, logs: &Logs) -> String {
        let server = start(&["--key-load-delay", "1000"]).await;
        let fill =
            redis::cmd("EVAL").arg("for key = 1, 60000 do redis.call('SET', key, '') end").arg(0).take();
        fill.exec_async(&mut plain(&server).await).await.unwrap();
        server.kill();
        server.restart().await;
        self.start_during(&server, "LOADING", "CONFIG SET key-load-delay 0", logs).await
    }

    async fn start_while_busy(self, logs: &Logs) -> String {
        let server = start(&["--lua-time-limit", "10"]).await;
        let (mut redis, endless) =
            (plain(&server).await, redis::cmd("EVAL").arg("while true do end").arg(0).take());
        let (killed, seen) = tokio::join!(
            endless.exec_async(&mut redis),
            self.start_during(&server, "BUSY", "SCRIPT KILL", logs)
        );
        assert!(killed.is_err());
        seen
    }

    /// Starts the service while the server answers with the error `code`. The command `end` ends that state.
    async fn start_during(self, server: &Server, code: &str, end: &str, logs: &Logs) -> String {
        let (redis, url) = (plain(server).await, self.url("", &[server]));
        let is_refused = async || {
            redis::cmd("DBSIZE")
                .exec_async(&mut redis.clone())
                .await
                .is_err_and(|error| error.code() == Some(code))
        };
        until(code, is_refused).await;
        let (drill, ()) = tokio::join!(Drill::start(&url, logs, Load::Busy), async {
            until("the wait is logged", async || logs.count(code) > 0).await;
            run::<()>(&redis, end).await;
        });
        assert_eq!(logs.count("appendonly"), 0);
        format!("waits, {}", drill.finish().await)
    }

    async fn fill_memory(self, logs: &Logs) -> String {
        let server = start(&[]).await;
        let mut drill = Drill::start(&self.url("", &[&server]), logs, Load::Busy).await;
        command(&server, "CONFIG SET maxmemory 1").await;
        drill.refuses("OOM").await;
        command(&server, "CONFIG SET maxmemory 0").await;
        drill.finish().await
    }

    /// Redis refuses all writes while it cannot append to its file.
    async fn fill_disk(self, logs: &Logs) -> String {
        let server = start(&["--fillable-disk"]).await;
        let mut drill = Drill::start(&self.url("", &[&server]), logs, Load::Busy).await;
        drill.stops(async { set_disk_full(&server, true) }).await;
        drill.names(NO_SPACE).await;
        drill.refuses("MISCONF").await;
        set_disk_full(&server, false);
        drill.finish().await
    }

    async fn jump_clock(self, logs: &Logs) -> String {
        let server = start(&["--movable-clock"]).await;
        jump_clock(&server, &self.url("", &[&server]), logs).await
    }

    async fn revoke(self, logs: &Logs) -> String {
        let server = start(&[]).await;
        command(&server, "ACL SETUSER worker on >secret ~* +@all").await;
        let mut drill = Drill::start(&self.url("worker:secret@", &[&server]), logs, Load::Busy).await;
        drill.stops(command(&server, "ACL SETUSER worker -@write")).await;
        command(&server, "ACL SETUSER worker +@all").await;
        drill.finish().await
    }

    /// Runs a command, and then sends many messages through the queue.
    async fn go_on(self, logs: &Logs, event: &redis::Cmd) -> String {
        let server = start(&[]).await;
        let drill = Drill::start(&self.url("", &[&server]), logs, Load::Busy).await;
        event.exec_async(&mut plain(&server).await).await.unwrap();
        drill.burst().await;
        drill.finish().await
    }

    async fn trim(self, logs: &Logs) -> String {
        let server = start(&[]).await;
        let mut drill = Drill::start(&self.url("", &[&server]), logs, Load::Busy).await;
        command(&server, "XTRIM orders MAXLEN 0").await;
        drill.may_have_lost();
        drill.finish().await
    }

    async fn recreate(self, logs: &Logs) -> String {
        let server = start(&[]).await;
        let mut drill = Drill::start(&self.url("", &[&server]), logs, Load::Busy).await;
        drill.stops(command(&server, "FLUSHALL")).await;
        drill.may_have_lost();
        drill.broker.create_queue(QUEUE).await.unwrap();
        drill.finish().await
    }
}

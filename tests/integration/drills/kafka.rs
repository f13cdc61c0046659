//! The events of Kafka, on three brokers.

mod site;

use std::time::Duration;

use rdkafka::admin::{AdminOptions, NewPartitions};
use rdkafka::{Offset, TopicPartitionList};
use windlass::clock::{Clock, SystemClock};

use self::site::Role::{self, Coordinator, Follower, Leader};
use self::site::{Service, queues, run};
use crate::drill::Drill;
use crate::drill::Load::{self, Busy, Idle};
use crate::support::ledger::{Ledger, handle_as_child};
use crate::support::{Server, child, until};
use crate::table::drills;

drills! {
    "Kafka", _logs;
    long late_start "the service starts before its broker" => run("", start_late);
    long new_queues "the service creates queues, and reads them at once" => run("", create_and_read);
    long blackout "all nodes crash and restart" => run("", async |service| crash_all(service, Busy).await);
    long idle_blackout "all nodes crash and restart, while idle" => run("", async |service| crash_all(service, Idle).await);
    long freeze "all nodes freeze" => run("", freeze_all);
    long killed_leader "the primary dies in a cluster" => lose(Leader, Busy, Server::kill);
    long frozen_leader "the primary freezes in a cluster" => lose(Leader, Busy, Server::freeze);
    long idle_frozen_leader "the primary freezes in a cluster, while idle" => lose(Leader, Idle, Server::freeze);
    long killed_coordinator "the coordinator of the group dies" => lose(Coordinator, Busy, Server::kill);
    long frozen_coordinator "the coordinator of the group freezes" => lose(Coordinator, Busy, Server::freeze);
    long idle_frozen_coordinator "the coordinator of the group freezes, while idle" => lose(Coordinator, Idle, Server::freeze);
    long rolling_restart "a rolling restart" => run("", roll);
    long minority "the cluster loses its majority" => run("", async |service| lose_majority(service, Busy).await);
    long idle_minority "the cluster loses its majority, while idle" => run("", async |service| lose_majority(service, Idle).await);
    long lasting_minority "the cluster loses its majority for longer than a session" => run(BROKER_SESSION, outlast_session);
    long permission "a permission goes and returns" => run(AUTHORIZER, revoke_topic);
    long group_permission "the permission for the group goes and returns" => run(&format!("{AUTHORIZER}{BROKER_SESSION}"), revoke_group);
    long quota "a quota limits the bytes per second" => run("", throttle);
    long emptied "an operator empties the queue" => run("", empty);
    long recreated "the queue is deleted and created again" => run("", recreate);
    long added_partitions "an operator adds partitions" => run("", add_partitions);
    long crashed_peer "another process of the group crashes" => run_or_be_child(crash_peer);
    long crashed_process "the process crashes and restarts" => run_or_be_child(crash_process);
    long quiet_offsets "the service is idle for longer than offsets are kept, and restarts" => run(SHORT_RETENTION, stay_quiet);
    long expired_offsets "the service is stopped for longer than offsets are kept" => run(&format!("{SHORT_RETENTION}{BROKER_SESSION}"), stay_away);
}

const ALL: [Role; 3] = [Coordinator, Leader, Follower];

/// The controllers log in, because only a super user can elect the first one. The services are anonymous.
const AUTHORIZER: &str = r#"
    authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
    allow.everyone.if.no.acl.found=true
    super.users=User:controller
    listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:SASL_PLAINTEXT
    sasl.mechanism.controller.protocol=PLAIN
    listener.name.controller.sasl.enabled.mechanisms=PLAIN
    listener.name.controller.plain.sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required \
        username="controller" password="x" user_controller="x";"#;

const SHORT_RETENTION: &str = "
    offsets.retention.minutes=1
    offsets.retention.check.interval.ms=1000";

async fn start_late(service: &Service<'_>) -> String {
    let site = service.site;
    service.once(async { site.cluster.nodes.iter().for_each(|node| node.server.kill()) }).await;
    let ((drill, second), ()) = tokio::join!(service.start("&startup_timeout_ms=120000", Busy), async {
        until("the wait is logged", async || service.logs.count("cannot connect") > 0).await;
        service.once(site.restart(&ALL)).await;
    });
    format!("waits, {}", second.finish(drill).await)
}

/// The brokers learn of a new topic one after the other.
async fn create_and_read(service: &Service<'_>) -> String {
    let mut seen = String::new();
    for number in 0..3 {
        let queue = format!("{}-{number}", service.queue);
        seen = Drill::start_on(&service.url(""), &queue, &service.logs, Busy).await.finish().await;
    }
    seen
}

async fn crash_all(service: &Service<'_>, load: Load) -> String {
    let (site, (mut drill, second)) = (service.site, service.start(long_session(service), load).await);
    drill.stops(service.once(async { site.cluster.nodes.iter().for_each(|node| node.server.kill()) })).await;
    service.once(site.restart(&ALL)).await;
    second.finish(drill).await
}

async fn freeze_all(service: &Service<'_>) -> String {
    let (site, (mut drill, second)) = (service.site, service.start(long_session(service), Busy).await);
    let nodes = &site.cluster.nodes;
    drill.stops(service.once(async { nodes.iter().for_each(|node| node.server.freeze()) })).await;
    service.once(async { nodes.iter().for_each(|node| node.server.thaw()) }).await;
    service.once(site.until_whole()).await;
    second.finish(drill).await
}

/// The broker does not return.
async fn lose(role: Role, load: Load, event: fn(&Server)) -> String {
    run("", async |service| {
        let (site, (mut drill, second)) = (service.site, service.start("", load).await);
        service.once(async { event(&site.node(role).server) }).await;
        service.once(site.until_replaced()).await;
        // An idle publisher may still know only the old leader, and gives that 12 s to reply.
        if matches!((role, load), (Leader, Idle)) {
            drill.can_be_late().await;
        }
        second.finish(drill).await
    })
    .await
}

async fn roll(service: &Service<'_>) -> String {
    let (site, (mut drill, second)) = (service.site, service.start("", Busy).await);
    for role in ALL {
        service.once(site.node(role).shut_down()).await;
        service.once(site.restart(&[role])).await;
    }
    drill.repeats_nothing().await;
    second.finish(drill).await
}

async fn lose_majority(service: &Service<'_>, load: Load) -> String {
    let (mut drill, second) = service.start(long_session(service), load).await;
    restart_majority(service, &mut drill).await;
    second.finish(drill).await
}

/// After its session, a classic member forgets its id. The brokers still know that id, and wait for it.
async fn outlast_session(service: &Service<'_>) -> String {
    let (mut drill, second) = service.start(session(service), Busy).await;
    restart_majority(service, &mut drill).await;
    assert!(!service.is_classic() || service.logs.count("session timed out") > 0);
    drill.can_be_late().await;
    second.finish(drill).await
}

/// The last broker still replies, but it cannot take over without a controller.
async fn restart_majority(service: &Service<'_>, drill: &mut Drill) {
    let (site, lost) = (service.site, [Coordinator, Leader]);
    drill.stops(service.once(async { lost.iter().for_each(|role| site.node(*role).server.kill()) })).await;
    service.once(site.restart(&lost)).await;
}

async fn revoke_topic(service: &Service<'_>) -> String {
    revoke(service, "", &queues().map(|queue| format!("--topic {queue}")).join(" ")).await
}

/// A member can go on without commits until its session ends. After a long one, the repeated records would delay the new ones.
async fn revoke_group(service: &Service<'_>) -> String {
    revoke(service, session(service), "--group *").await
}

async fn revoke(service: &Service<'_>, parameters: &str, resources: &str) -> String {
    let edit = async |change: &str| {
        let command = format!("org.apache.kafka.tools.AclCommand --force {change} {resources}");
        service.once(Box::pin(service.site.cluster.run(&command))).await;
    };
    // The first rule for a resource ends `allow.everyone.if.no.acl.found`.
    edit("--add --allow-principal User:* --operation All").await;
    let (mut drill, second) = service.start(parameters, Busy).await;
    drill.stops(edit("--add --deny-principal User:* --operation Read")).await;
    drill.names("grant `Read`").await;
    edit("--remove --deny-principal User:* --operation Read").await;
    second.finish(drill).await
}

/// The backlog has about 170 KB. Kafka lets the bytes of the first 10 s pass at once.
async fn throttle(service: &Service<'_>) -> String {
    let edit = async |change: &str| {
        let command = format!(
            "org.apache.kafka.tools.ConfigCommand --alter --entity-type clients --entity-default {change}"
        );
        service.once(service.site.cluster.run(&command)).await;
    };
    let (mut drill, second) = service.start("", Idle).await;
    // The backlog and its retries have about 330 kB, so they need half of the time limit.
    edit("--add-config producer_byte_rate=9000,consumer_byte_rate=9000").await;
    let start = SystemClock.now();
    drill.burst().await;
    let time = SystemClock.now() - start;
    assert!(time > Duration::from_secs(10), "the quota had no effect: the backlog took {time:?}");
    edit("--delete-config producer_byte_rate,consumer_byte_rate").await;
    drill.repeats_nothing().await;
    second.finish(drill).await
}

async fn empty(service: &Service<'_>) -> String {
    let (mut drill, second) = service.start("", Busy).await;
    let ends = TopicPartitionList::from_iter([0, 1].map(|id| (service.queue.clone(), id, Offset::End)));
    let admin = service.site.node(Leader).admin();
    let starts = admin.delete_records(&ends, &AdminOptions::new()).await.unwrap();
    starts.elements().iter().for_each(|start| start.error().unwrap());
    drill.may_have_lost();
    second.finish(drill).await
}

async fn recreate(service: &Service<'_>) -> String {
    let (mut drill, second) = service.start("", Busy).await;
    let broker = drill.broker.clone();
    drill.stops(async { broker.delete_queue(&service.queue).await.unwrap() }).await;
    second.check().await;
    drill.may_have_lost();
    broker.create_queue(&service.queue).await.unwrap();
    second.finish(drill).await
}

async fn add_partitions(service: &Service<'_>) -> String {
    let (mut drill, second) = service.start("&topic.metadata.refresh.interval.ms=1000", Busy).await;
    let (node, added) = (service.site.node(Leader), NewPartitions::new(&service.queue, 4));
    node.admin().create_partitions([&added], &AdminOptions::new()).await.unwrap().remove(0).unwrap();
    for partition in 2..4 {
        node.until_has_records(&service.queue, partition).await;
    }
    drill.repeats_nothing().await;
    second.finish(drill).await
}

/// The time for which a group waits for a member that has crashed: in the URL, and on the brokers for the new protocol.
const SESSION: &str = "&session.timeout.ms=10000";
const BROKER_SESSION: &str = "
    group.consumer.min.session.timeout.ms=10000
    group.consumer.session.timeout.ms=10000";

fn session(service: &Service<'_>) -> &'static str {
    if service.is_classic() { SESSION } else { "" }
}

/// On a slow machine, an outage and the restart of the brokers would outlast the usual session of 45 s.
fn long_session(service: &Service<'_>) -> &'static str {
    if service.is_classic() { "&session.timeout.ms=180000" } else { "" }
}

/// Runs a drill, or the process that [`crash_child`] starts. That process runs `crashed_peer`, which must stay `long`.
async fn run_or_be_child(script: impl AsyncFn(&Service<'_>) -> String + Sync) -> String {
    if std::env::var_os("WINDLASS_CHILD").is_some() {
        let [url, queue, count] = child::arguments().try_into().unwrap();
        let consume = handle_as_child(windlass::open(&url).await.unwrap(), &queue, count.parse().unwrap());
        tokio::select! {
            () = consume => panic!("the consumer has ended"),
            () = child::stop_signal() => panic!("the drill has ended"),
        }
    }
    run(BROKER_SESSION, script).await
}

/// Starts a process, and kills it while it works. Returns the messages that it has handled.
async fn crash_child(service: &Service<'_>, url: &str) -> Vec<u64> {
    let ledger = Ledger::default();
    ledger.kill_consumer("kafka::crashed_peer", url, &service.queue, 100).await;
    ledger.calls()
}

async fn crash_peer(service: &Service<'_>) -> String {
    let (drill, second) = service.start(session(service), Busy).await;
    let url = service.url(session(service)).replace("group.instance.id=first", "group.instance.id=second");
    drill.note_handled(crash_child(service, &url).await);
    drill.until_caught_up().await;
    second.finish(drill).await
}

/// The child stands for the process before its crash. A static member returns with the same id.
async fn crash_process(service: &Service<'_>) -> String {
    let (mut drill, second) = service.start(session(service), Busy).await;
    let handled = drill.restart(crash_child(service, &service.url(session(service)))).await;
    drill.note_handled(handled);
    drill.until_caught_up().await;
    second.finish(drill).await
}

/// The second queue keeps the group alive, so Kafka expires the offsets of the first by the time of their commit.
async fn stay_quiet(service: &Service<'_>) -> String {
    let (mut drill, second) = service.start("", Idle).await;
    SystemClock.sleep(Duration::from_secs(75)).await;
    drill.restart(SystemClock.sleep(Duration::from_secs(3))).await;
    // Old records and retries would arrive before the new ones.
    drill.burst().await;
    drill.repeats_nothing().await;
    second.finish(drill).await
}

async fn stay_away(service: &Service<'_>) -> String {
    let (mut drill, second) = service.start(session(service), Idle).await;
    let has_commit = async || service.site.node(Follower).has_commit(service.name, &service.queue).await;
    let expire = async {
        assert!(has_commit().await);
        SystemClock.sleep(Duration::from_secs(60)).await;
        until("the offsets expire", async || !has_commit().await).await;
    };
    drill.restart(expire).await;
    drill.repeats_all().await;
    second.finish(drill).await
}

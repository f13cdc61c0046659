//! Schedules: their ticks, their replicas and their refusals.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use windlass::clock::{Clock, ControlledClock, Sleep};
use windlass::memory::{MemoryBroker, MemoryQueue, Operation};
use windlass::outbox::{Outbox, relay};
use windlass::schedule::ScheduleHandle;
use windlass::{Context, Error, ErrorKind, HandlerError, Message, QueueConsumer, Schedule};

use crate::bench::secs;
use crate::support::{Logs, log_to};
use crate::workload::{HOUR, MINUTE};

const DAY: Duration = Duration::from_hours(24);

/// A queue whose clock starts at 2026-01-01 00:00 UTC.
struct Service {
    clock: ControlledClock,
    memory: MemoryBroker,
    queue: MemoryQueue,
}

impl Service {
    fn like(broker: &str) -> Self {
        let clock = ControlledClock::new();
        let memory = MemoryBroker::with_clock(clock.clone()).like(broker).unwrap();
        let queue = memory.queue(if broker == "sqs" { "jobs.fifo" } else { "jobs" });
        Self { clock, memory, queue }
    }

    fn new() -> Self {
        Self::like("postgres")
    }

    /// Starts a schedule on its own connection, as a replica does.
    async fn start(&self, schedule: &Schedule) -> ScheduleHandle {
        let handle = self.try_start(schedule).await.unwrap();
        self.clock.until_idle().await;
        handle
    }

    async fn try_start(&self, schedule: &Schedule) -> windlass::Result<ScheduleHandle> {
        schedule.clone().start(&self.memory.broker(), self.queue.name(), "{}").await
    }

    async fn advance_to(&self, time: &str) {
        let time = humantime::parse_rfc3339(&format!("2026-{time}:00Z")).unwrap();
        self.clock.advance(time.duration_since(self.clock.wall()).unwrap()).await;
    }

    /// Returns the published ticks, as in `01-01T03:00`.
    fn ticks(&self) -> Vec<String> {
        ticks(&self.queue)
    }
}

fn ticks(queue: &MemoryQueue) -> Vec<String> {
    let text = |message: &Message| humantime::format_rfc3339(message.tick().unwrap()).to_string();
    queue.messages().iter().map(|message| text(message)[5..16].to_owned()).collect()
}

fn nightly() -> Schedule {
    Schedule::cron("report", "0 3 * * *")
}

async fn ignore(_: serde_json::Value, _: Context) -> Result<(), HandlerError> {
    Ok(())
}

#[tokio::test]
async fn three_replicas_publish_each_tick_once() {
    for broker in ["memory", "postgres", "sqlite", "redis", "bullmq", "nats", "sqs"] {
        let (service, mut replicas) = (Service::like(broker), Vec::new());
        for _ in 0..3 {
            replicas.push(service.start(&Schedule::every("report", 15 * MINUTE)).await);
            service.clock.advance(7 * MINUTE).await;
        }
        service.advance_to("01-01T00:50").await;
        assert_eq!(service.ticks(), ["01-01T00:15", "01-01T00:30", "01-01T00:45"], "{broker}");
    }
}

#[tokio::test]
async fn a_scheduled_message_keeps_its_parts_and_has_an_id_for_its_tick() {
    let service = Service::new();
    let message = Message::new("7").with_kind("report").with_key("sales").with_priority(5);
    let _schedule = nightly().start(&service.memory.broker(), "jobs", message).await.unwrap();
    service.clock.advance(DAY).await;
    let [message] = &service.queue.messages()[..] else { panic!("{:?}", service.ticks()) };
    assert_eq!(message.id(), "report@2026-01-01T03:00:00Z");
    assert_eq!(
        (message.kind(), message.key().as_deref(), message.priority()),
        (Some("report"), Some("sales"), Some(5))
    );
}

#[tokio::test]
async fn a_year_of_an_hourly_schedule_has_all_its_ticks() {
    let service = Service::new();
    let _schedule = service.start(&Schedule::cron("report", "@hourly").time_zone("Europe/Berlin")).await;
    service.clock.advance(365 * DAY).await;
    assert_eq!(service.queue.stats().ready, 8_760);
}

#[tokio::test]
async fn a_first_deploy_runs_no_past_tick_in_any_replica() {
    for broker in ["postgres", "nats"] {
        let service = Service::like(broker);
        service.clock.advance(3 * HOUR + secs(1)).await;
        drop(service.start(&nightly()).await);
        service.clock.advance(secs(5)).await;
        let _second = service.start(&nightly()).await;
        assert_eq!(service.ticks(), [""; 0], "{broker}");
    }
}

#[tokio::test]
async fn after_two_weeks_without_a_replica_only_the_latest_tick_runs() {
    let (service, schedule) = (Service::new(), Schedule::every("report", 5 * MINUTE));
    drop(service.start(&schedule).await);
    service.advance_to("01-15T09:12").await;
    let _replicas = [service.start(&schedule).await, service.start(&schedule).await];
    assert_eq!(service.ticks(), ["01-15T09:10"]);
}

#[tokio::test]
async fn a_missed_tick_runs_only_within_the_window_of_its_broker() {
    let yearly = Schedule::cron("report", "0 3 1 JAN *");
    for (broker, late, runs) in [
        ("postgres", 30 * DAY - secs(1), true),
        ("postgres", 30 * DAY, false),
        ("nats", secs(59), true),
        ("nats", secs(60), false),
        ("sqs", secs(1), false),
    ] {
        let service = Service::like(broker);
        drop(service.start(&yearly).await);
        service.clock.advance(3 * HOUR + late).await;
        let _schedule = service.start(&yearly).await;
        assert_eq!(service.ticks().len(), usize::from(runs), "{broker} after {late:?}");
    }
}

#[tokio::test]
async fn restarts_neither_repeat_nor_postpone_a_weekly_tick() {
    for broker in ["postgres", "nats"] {
        let service = Service::like(broker);
        for _ in 0..15 * 24 / 5 {
            let _schedule = service.start(&Schedule::every("report", 7 * DAY)).await;
            service.clock.advance(5 * HOUR).await;
        }
        assert_eq!(service.ticks(), ["01-08T00:00", "01-15T00:00"], "{broker}");
    }
}

#[tokio::test]
async fn new_times_apply_at_once_and_share_their_ticks_with_the_old_ones() {
    let service = Service::new();
    let old = service.start(&nightly()).await;
    service.advance_to("01-01T02:30").await;
    let _new = service.start(&Schedule::cron("report", "0 2,3,8 * * *")).await;
    service.advance_to("01-01T04:00").await;
    drop(old);
    service.advance_to("01-01T09:00").await;
    assert_eq!(service.ticks(), ["01-01T03:00", "01-01T08:00"]);
}

#[tokio::test]
async fn a_rollback_to_earlier_times_runs_no_past_tick() {
    let service = Service::new();
    for (expression, hours) in [("0 3 * * *", 25), ("0 2 * * *", 5), ("0 3 * * *", 1)] {
        let _schedule = service.start(&Schedule::cron("report", expression)).await;
        service.clock.advance(hours * HOUR).await;
    }
    assert_eq!(service.ticks(), ["01-01T03:00", "01-02T02:00"]);
}

#[tokio::test]
async fn ticks_follow_their_time_zone_and_daylight_saving_time() {
    let cron = |expression, zone| Schedule::cron("report", expression).time_zone(zone);
    let every = |interval, zone| Schedule::every("report", interval).time_zone(zone);
    let berlin = "Europe/Berlin";
    for (schedule, start, expected) in [
        // 02:30 does not exist on 29 March, and exists twice on 25 October.
        (cron("30 2 * * *", berlin), "03-28T00:00", ["03-28T01:30", "03-29T01:00", "03-30T00:30"]),
        (cron("30 2 * * *", berlin), "10-24T00:00", ["10-24T00:30", "10-25T00:30", "10-26T01:30"]),
        (cron("30 2,14 * * *", berlin), "10-25T00:00", ["10-25T00:30", "10-25T13:30", "10-26T01:30"]),
        (cron("30 * * * *", berlin), "10-25T00:00", ["10-25T00:30", "10-25T01:30", "10-25T02:30"]),
        (
            cron("0 6 * * MON", "America/New_York"),
            "10-26T00:00",
            ["10-26T10:00", "11-02T11:00", "11-09T11:00"],
        ),
        (cron("0 0,12 * * *", "Asia/Kolkata"), "01-01T00:00", ["01-01T06:30", "01-01T18:30", "01-02T06:30"]),
        (cron(" 0 0 */1 * *\r\n", "UTC"), "01-01T00:00", ["01-02T00:00", "01-03T00:00", "01-04T00:00"]),
        (cron("0 0 L * *", "UTC"), "01-01T00:00", ["01-31T00:00", "02-28T00:00", "03-31T00:00"]),
        (every(DAY, berlin), "03-28T00:00", ["03-28T23:00", "03-29T22:00", "03-30T22:00"]),
        (every(HOUR, berlin), "10-24T23:30", ["10-25T00:00", "10-25T01:00", "10-25T02:00"]),
        (every(HOUR, "Asia/Kathmandu"), "01-01T00:00", ["01-01T00:15", "01-01T01:15", "01-01T02:15"]),
    ] {
        let service = Service::new();
        service.advance_to(start).await;
        let _schedule = service.start(&schedule).await;
        service.advance_to(expected[2]).await;
        assert_eq!(service.ticks(), expected, "{schedule:?}");
    }
}

/// A clock whose date an operator can set.
#[derive(Debug, Clone)]
struct Settable(ControlledClock, Arc<AtomicI64>);

impl Clock for Settable {
    fn now(&self) -> Instant {
        self.0.now()
    }

    fn wall(&self) -> SystemTime {
        let hours = self.1.load(Ordering::Relaxed);
        let shift = Duration::from_hours(hours.unsigned_abs());
        if hours < 0 { self.0.wall() - shift } else { self.0.wall() + shift }
    }

    fn sleep_until(&self, deadline: Instant) -> Sleep {
        self.0.sleep_until(deadline)
    }
}

#[tokio::test]
async fn a_changed_clock_neither_skips_nor_repeats_a_daily_job() {
    let (time, hours) = (ControlledClock::new(), Arc::new(AtomicI64::new(0)));
    // NATS forgets its keys after two minutes, so only the schedule can prevent the repetition.
    let memory = MemoryBroker::with_clock(Settable(time.clone(), Arc::clone(&hours))).like("nats").unwrap();
    let queue = memory.queue("jobs");
    let _schedule = nightly().start(&memory.broker(), "jobs", "{}").await.unwrap();
    for (shift, expected) in [
        (5, &["01-01T03:00"][..]),
        (2, &["01-01T03:00"]),
        (3, &["01-01T03:00"]),
        // A clock that was far ahead for a while does not silence the schedule.
        (100 * 24 + 3, &["01-01T03:00", "04-11T03:00"]),
        (24, &["01-01T03:00", "04-11T03:00"]),
        (27, &["01-01T03:00", "04-11T03:00", "01-02T03:00"]),
    ] {
        hours.store(shift, Ordering::Relaxed);
        time.advance(3 * MINUTE).await;
        assert_eq!(ticks(&queue), expected, "{shift}");
    }
}

#[tokio::test]
async fn a_short_outage_skips_no_tick_and_a_long_one_skips_with_a_warning() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let service = Service::new();
    let fail = |count| {
        let error = || Error::new(ErrorKind::Disconnected, "publish");
        (0..count).for_each(|_| service.queue.fail_next(Operation::Publish, error()));
    };
    let _schedule = service.start(&Schedule::every("report", secs(1))).await;
    fail(6);
    service.clock.advance(secs(20)).await;
    assert_eq!((service.queue.stats().ready, logs.count("has skipped ticks")), (20, 0));
    assert!(logs.count("failed to publish a tick") > 0 && logs.count("publishes again") == 1);

    fail(11);
    service.clock.advance(secs(180)).await;
    let ticks = Vec::from_iter(service.queue.messages().iter().map(|message| message.tick().unwrap()));
    let gaps = ticks.array_windows().filter(|[earlier, later]| *earlier + secs(1) != *later);
    assert_eq!((gaps.count(), ticks.last()), (1, Some(&service.clock.wall())));
    assert!(logs.count("has skipped ticks") > 0, "{}", logs.text());
}

#[tokio::test]
async fn a_schedule_outlasts_a_pause_and_stops_with_its_consumer() {
    let service = Service::new();
    let schedule = service.start(&Schedule::every("report", MINUTE)).await;
    let consumer = QueueConsumer::new(service.queue.source(), ignore).schedule(schedule).start().unwrap();
    service.clock.advance(2 * MINUTE).await;
    consumer.pause().await;
    service.clock.advance(MINUTE).await;
    consumer.stop().await;
    service.clock.advance(HOUR).await;
    assert_eq!((service.queue.acked(), service.ticks()), (2, vec!["01-01T00:03".to_owned()]));
}

#[tokio::test]
async fn a_mistake_is_refused_at_the_start() {
    let service = Service::new();
    let cron = |expression: &str| Schedule::cron("report", expression);
    for (schedule, expected) in [
        (cron("0 25 * * *"), "the cron expression \"0 25 * * *\" is invalid"),
        (cron("0 3 * *"), "as in \"0 3 * * *\""),
        (cron(""), "is invalid"),
        (cron("@reboot"), "is invalid"),
        (cron("*/0 * * * *"), "is invalid"),
        (cron("*/90 * * * *"), "a step is longer than its field"),
        (cron("0 3 * * é"), "is invalid"),
        (cron(&"1,".repeat(100_000)), "more than 1000 bytes"),
        (cron("0 0 30 2 *"), "never matches"),
        (nightly().time_zone("Berlin"), "the time zone \"Berlin\" is unknown"),
        (Schedule::every("report", Duration::ZERO), "from 1 ms to 30 years"),
        (Schedule::every("report", Duration::MAX), "from 1 ms to 30 years"),
        (Schedule::cron("", "@daily"), "the name has 0 bytes"),
    ] {
        let error = service.try_start(&schedule).await.unwrap_err();
        assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains(expected), "{error}");
    }
    let error = nightly().start(&service.memory.broker(), "jbos", "{}").await.unwrap_err();
    assert!(error.to_string().contains("\"jbos\" does not exist"), "{error}");

    let (redis, urgent) = (Service::like("redis"), Message::new("{}").with_priority(5));
    let error = nightly().start(&redis.memory.broker(), "jobs", urgent).await.unwrap_err();
    assert!(error.to_string().contains("does not support priorities"), "{error}");
}

#[tokio::test]
async fn two_different_schedules_cannot_share_a_name() {
    let service = Service::new();
    let broker = service.memory.broker();
    let first = nightly().start(&broker, "jobs", "sales").await.unwrap();
    let error = nightly().start(&broker, "jobs", "stock").await.unwrap_err();
    assert!(error.to_string().contains("give each a unique name"), "{error}");
    drop(first);
    assert!(nightly().start(&broker, "jobs", "stock").await.is_ok());
}

#[tokio::test]
async fn a_broker_without_deduplication_names_the_outbox_and_gets_its_ticks_from_there() {
    for broker in ["rabbitmq", "amqp10", "kafka", "sqs"] {
        let database = Service::new();
        let memory = MemoryBroker::with_clock(database.clock.clone()).like(broker).unwrap();
        let reports = memory.queue("reports");
        let error = nightly().start(&memory.broker(), "reports", "{}").await.unwrap_err();
        assert!(error.kind() == ErrorKind::Unsupported && error.to_string().contains("outbox"), "{error}");

        let row = Outbox::new("jobs").row("reports", "{}").unwrap();
        let schedule = nightly().start(&database.memory.broker(), row.queue(), row.message().clone()).await;
        let _relay = relay(database.queue.source(), memory.broker()).start().unwrap();
        let _schedule = schedule.unwrap();
        database.clock.advance(4 * HOUR).await;
        assert_eq!(ticks(&reports), ["01-01T03:00"], "{broker}");
    }
}

//! The futures of the public async functions are `Send`. Signatures do not show this, so the compiler checks it.

#![allow(dead_code)] // only compiled

use std::future::ready;

use bytes::Bytes;
use windlass::admin::Admin;
use windlass::broker::SharedLimit;
use windlass::clock::{ControlledClock, within};
use windlass::codec::{ConfluentAvro, ConfluentJson, ConfluentProtobuf, Raw, RecordViewer};
use windlass::consumer::Journal;
use windlass::dead_letters::DeadLetters;
use windlass::deliveries::StreamDelivery;
use windlass::handler::WithPolicies;
use windlass::live::{Plan, WaitingMessages};
use windlass::memory::MemoryQueue;
use windlass::overview::{QueueMetrics, Watch};
use windlass::postgres::Postgres;
use windlass::rabbitmq::RabbitMq;
use windlass::redis::Redis;
use windlass::{Broker, ConsumerHandle, Context, HandlerError, QueueConsumer, Schedule};

fn any<T>() -> T {
    unreachable!()
}

fn is_send(_: impl Send) {}

async fn handler(_: Bytes, _: Context) -> Result<(), HandlerError> {
    Ok(())
}

fn consumers(handle: &ConsumerHandle) {
    is_send((handle.stop(), handle.wait(), handle.pause()));
    is_send((windlass::run(Vec::new()), windlass::shutdown_signal()));
    is_send(QueueConsumer::with_codec(any(), Raw, handler).run(ready(())));
    is_send(WithPolicies::new(handler).call(any()));
    is_send((StreamDelivery::ack(any()), StreamDelivery::nack(any(), any()), StreamDelivery::extend(any())));
}

fn the_signal_is_also_sync() -> impl Sync {
    windlass::shutdown_signal()
}

fn brokers(broker: &Broker) {
    is_send((windlass::open(""), RabbitMq::connect(any()), Postgres::connect(any()), Redis::connect(any())));
    is_send((broker.source(""), broker.subscribe(""), broker.claim(""), broker.close()));
    is_send((broker.publish("", ""), broker.publish_after("", "", any()), broker.broadcast("", "")));
    is_send((broker.send::<Bytes, Raw>(any(), any()), broker.send_to_all::<Bytes, Raw>(any(), any())));
    is_send((broker.publish_once("", "", any()), broker.send_after::<Bytes, Raw>(any(), any(), any())));
    is_send((broker.migrate(), any::<windlass::Connector>().migrate(any()), broker.create_queues([""])));
    is_send((broker.create_queue(""), broker.delete_queue(""), broker.stats(""), broker.browse("", 1)));
}

fn exchanges_and_requests(broker: &Broker, context: &Context) {
    is_send((broker.declare(any()), broker.bind("", "", ""), broker.unbind("", "", "")));
    is_send((broker.publish_to("", "", ""), broker.broadcast_to("", "", "")));
    is_send((broker.request("", "", any()), broker.request_to("", "", "", any())));
    is_send((broker.reply(any(), ""), context.reply("")));
}

fn schedules(broker: &Broker, schedule: Schedule) {
    is_send(schedule.start(broker, "", ""));
}

fn keys_and_limits(broker: &Broker, limit: &SharedLimit) {
    is_send((broker.create_keyed_queue("", 1), broker.convert_queue("", None)));
    is_send((broker.shared_limit("", 1, any()), limit.acquire()));
    is_send((limit.pause(any()), limit.paused_for(), limit.resume()));
}

fn operations(letters: &DeadLetters, admin: &Admin) {
    is_send((letters.count(), letters.list(), letters.redrive(), letters.purge()));
    is_send((admin.plan(any()), admin.apply(any())));
}

fn testing(clock: &ControlledClock, journal: &Journal, queue: &MemoryQueue) {
    is_send(windlass::crash_test::point(""));
    is_send((clock.advance(any()), clock.until_sleepers(1), clock.until_idle()));
    is_send((within(clock, any(), ready(())), journal.until(|_| true), queue.until(|_| true)));
}

fn waiting_messages(waiting: &WaitingMessages) {
    is_send((waiting.list(), waiting.caveats(), waiting.plan_delete(), waiting.plan_run_now()));
    is_send((Plan::delete_queue(any(), "", any()), Plan::empty_queue(any(), "", any()), Plan::run(any())));
}

fn monitoring(broker: &Broker, metrics: &QueueMetrics, watch: &mut Watch) {
    is_send((broker.health(), metrics.render(), metrics.record_until(ready(())), watch.read()));
}

fn schemas(avro: &ConfluentAvro, json: &ConfluentJson, protobuf: &ConfluentProtobuf) {
    is_send((avro.with_schema("", ""), json.with_schema("", ""), protobuf.with_schema("", "")));
    is_send((avro.with_latest_schema(""), json.with_latest_schema(""), protobuf.with_latest_schema("")));
}

fn records(avro: &ConfluentAvro, protobuf: &ConfluentProtobuf, viewer: &RecordViewer) {
    is_send((avro.record_name(any()), protobuf.record_name(any())));
    is_send((avro.decode_key::<String>(any()), protobuf.decode_key::<String>(any())));
    is_send((viewer.body(any()), viewer.key(any())));
}

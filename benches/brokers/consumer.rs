//! The measured consumer, in the client process.

use std::hint::black_box;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use windlass::clock::{Clock, SystemClock, within};
use windlass::codec::Raw;
use windlass::source::{Nack, Settlement};
use windlass::{
    BatchConsumer, BatchContext, ConsumerHandle, Context, HandlerError, Message, MessageSource, QueueConsumer,
};

use crate::job::Job;
use crate::meter::{Measurement, Meter};
use crate::support::bounded;
use crate::tally::Tally;
use crate::traffic::{BAD, CROWD, Handler, KEY, Order, Reader, Traffic};

/// Consumes the traffic, and measures until all healthy messages are acked.
pub(crate) async fn run(job: &Job, traffic: Traffic) -> Measurement {
    if job.is_plain {
        let (client, tally) = (job.connect(&job.queue).await, Tally::new(traffic.healthy()));
        let meter = Meter::start();
        client.drain(traffic, tally).await;
        assert_eq!(tally.missing(), 0);
        return read(job, &meter, tally);
    }

    let (tally, mut arrivals) = if traffic.calls_per_second.is_some() {
        let (tally, arrivals) = Tally::timed(traffic.healthy());
        (tally, Some(arrivals))
    } else {
        (Tally::new(traffic.healthy()), None)
    };
    let broker = job.open().await;
    let source = broker.source(&job.queue).await.unwrap();
    let mut meter = Meter::start();
    let consumer = start(source, traffic, tally);
    if let Some(delay) = traffic.healthy_after {
        SystemClock.sleep(delay).await;
        meter = Meter::start();
        traffic.publish(&broker, &job.queue, traffic.healthy_messages()).await;
    }
    match traffic.stop_after {
        Some(time) => drop(within(&SystemClock, time, tally.complete()).await),
        None => until_acked(&consumer, tally).await,
    }
    let mut measurement = read(job, &meter, tally);
    let since_start = |time| Duration::as_secs_f64(&(time - meter.started));
    measurement.seconds_to_first = tally.first().map_or(0.0, |first| since_start(first.started));
    measurement.samples.extend(std::iter::from_fn(|| arrivals.as_mut()?.try_recv().ok()).map(since_start));
    if traffic.bad == 0 && !matches!(traffic.handler, Handler::Failing | Handler::FailingOnce(_)) {
        assert_eq!(consumer.stats().retried, 0, "healthy messages were retried");
    }
    measurement
}

/// Reads the meter. On Kafka, a rate counts from the first record, because joining a group takes seconds.
pub(crate) fn read(job: &Job, meter: &Meter, tally: &Tally) -> Measurement {
    let skips_join = job.driver == "kafka" && job.task.traffic().bad == 0;
    tally.first().filter(|_| skips_join).unwrap_or(meter).read(tally.count())
}

/// Starts a consumer that adds each healthy message to the tally.
pub(crate) fn start(
    source: Arc<dyn MessageSource>,
    traffic: Traffic,
    tally: &'static Tally,
) -> ConsumerHandle {
    if traffic.reader == Reader::BatchConsumer {
        return start_batched(source, traffic, tally);
    }
    let handler = traffic.handler;
    if let Handler::FailingOnce(millis) = handler {
        return start_failing_once(source, traffic, Duration::from_millis(millis), tally);
    }
    let handle = move |body: Bytes, _: Context| async move {
        if body == BAD {
            return Err(HandlerError::failed("this message always fails"));
        }
        work(handler, &body).await;
        if body != CROWD {
            tally.add(&body);
        }
        Ok(())
    };
    let mut consumer = QueueConsumer::with_codec(source, Raw, handle).max_concurrent(traffic.workers);
    consumer = match traffic.order {
        Order::None | Order::Fifo | Order::KeyedQueue | Order::KeysIgnored => consumer,
        Order::ByKey => consumer.ordered_by(key),
    };
    if let Some(max) = traffic.max_per_key {
        consumer = consumer.max_per_key(max, key);
    }
    if let Some(calls) = traffic.calls_per_second {
        consumer = consumer.rate_limit(calls, Duration::from_secs(1));
    }
    if handler == Handler::Failing {
        consumer = consumer.on_result(|_, _| Nack::retry_after(Duration::from_secs(600), "bench").into());
    }
    consumer.start().unwrap()
}

fn start_failing_once(
    source: Arc<dyn MessageSource>,
    traffic: Traffic,
    delay: Duration,
    tally: &'static Tally,
) -> ConsumerHandle {
    let handle = move |body: Bytes, context: Context| async move {
        if context.message().attempt() == 1 {
            return Err(HandlerError::failed("each first attempt fails"));
        }
        tally.add(&body);
        Ok(())
    };
    QueueConsumer::with_codec(source, Raw, handle)
        .max_concurrent(traffic.workers)
        .on_result(move |result, _| match result {
            Ok(()) => Settlement::Ack,
            Err(_) => Nack::retry_after(delay, "bench").into(),
        })
        .start()
        .unwrap()
}

fn start_batched(source: Arc<dyn MessageSource>, traffic: Traffic, tally: &'static Tally) -> ConsumerHandle {
    let handle = move |bodies: Vec<Bytes>, _: BatchContext| async move {
        bodies.iter().for_each(|body| tally.add(body));
        Ok::<_, HandlerError>(())
    };
    // With the default, the wait of the last, incomplete batch would be a tenth of the turn.
    let consumer = BatchConsumer::with_codec(source, Raw, handle).max_batch_wait(Duration::from_millis(5));
    consumer.max_concurrent(traffic.workers).start().unwrap()
}

/// Takes as long as the handler needs for this body.
pub(crate) async fn work(handler: Handler, body: &[u8]) {
    if handler == Handler::Json {
        black_box(serde_json::from_slice::<String>(body).unwrap());
    }
    let time = handler.time(body);
    if !time.is_zero() {
        SystemClock.sleep(time).await;
    }
}

/// Waits until all messages of the tally have arrived, and as many are acked.
pub(crate) async fn until_acked(consumer: &ConsumerHandle, tally: &Tally) {
    bounded("all healthy messages arrive", tally.complete()).await;
    // An observer of events would add to the cost of each message.
    let acked = async {
        while consumer.stats().acked < tally.count() as u64 {
            SystemClock.sleep(Duration::from_micros(200)).await;
        }
    };
    bounded("all healthy messages are acked", acked).await;
}

fn key(message: &Message) -> Option<String> {
    #[cfg(feature = "kafka")]
    if let Some(key) = windlass::kafka::record_key(message) {
        return Some(key);
    }
    Some(message.headers().get(KEY)?.as_str()?.to_owned())
}

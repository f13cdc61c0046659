use std::future::pending;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use tokio::sync::watch;
use windlass::backoff::Backoff;
use windlass::clock::{Clock, ControlledClock};
use windlass::codec::Raw;
use windlass::consumer::{PauseReason, RetryPolicy, Status, default_on_result};
use windlass::handler::{CircuitBreaker, WithPolicies};
use windlass::memory::{MemoryBroker, Operation};
use windlass::source::{Health, Nack, Settlement};
use windlass::{Context, Error, ErrorKind, HandlerError, Message, QueueConsumer};

use crate::bench::{Bench, bench, secs};
use crate::support::{bounded, receive};

async fn succeed(_: Bytes, _: Context) -> Result<(), HandlerError> {
    Ok(())
}

async fn fail(_: Bytes, _: Context) -> Result<(), HandlerError> {
    Err(HandlerError::failed("down"))
}

/// Waits until its context is cancelled.
async fn wait_for_cancellation(_: Bytes, context: Context) -> Result<(), HandlerError> {
    context.cancellation().cancelled().await;
    Err(HandlerError::failed("cancelled"))
}

#[tokio::test]
async fn each_result_leads_to_its_settlement() {
    type Fail = fn() -> HandlerError;
    let failures: [(&str, Fail); 9] = [
        ("terminal -> dead-letter (terminal: no)", || HandlerError::terminal("no")),
        ("failed -> retry in 1s (handler_error: no)", || HandlerError::failed("no")),
        ("invalid -> dead-letter (validation:input: no)", || HandlerError::invalid_input("no")),
        ("invalid -> dead-letter (validation:output: no)", || HandlerError::invalid_output("no")),
        ("timeout -> retry in 1s (timeout:250ms)", || HandlerError::Timeout {
            after: Duration::from_millis(250),
        }),
        ("circuit_open -> requeue in 1s (circuit_open)", || HandlerError::CircuitOpen {
            retry_after: secs(1),
        }),
        ("backpressure_reject -> requeue (queue_full)", || HandlerError::BackpressureReject),
        ("dropped -> requeue (dropped)", || HandlerError::Dropped),
        ("not_running -> requeue (shutting_down)", || HandlerError::NotRunning),
    ];
    for (line, failure) in failures {
        let bench = bench(1);
        let calls = AtomicUsize::new(0);
        let consumer = bench.consumer(move |_: Bytes, _: Context| {
            let first = calls.fetch_add(1, Ordering::Relaxed) == 0;
            async move { if first { Err(failure()) } else { Ok(()) } }
        });
        let _consumer = consumer.start().unwrap();
        bench.clock.until_idle().await;
        assert_eq!(bench.journal.to_string().lines().next(), Some(&*format!("work m-0 attempt 1: {line}")));
        assert_eq!(bench.journal.events()[0].is_final(), line.contains("dead-letter"));
    }
}

#[tokio::test]
async fn a_failed_message_is_retried_after_1_2_and_4_seconds_and_then_dead_lettered() {
    let bench = bench(1);
    let _consumer = bench.consumer(fail).start().unwrap();
    bench.clock.advance(secs(7)).await;
    bench.expect(&[
        "work m-0 attempt 1: failed -> retry in 1s (handler_error: down)",
        "work m-0 attempt 2: failed -> retry in 2s (handler_error: down)",
        "work m-0 attempt 3: failed -> retry in 4s (handler_error: down)",
        "work m-0 attempt 4: failed -> dead-letter (retry_exhausted:4: handler_error: down)",
    ]);
    assert_eq!(bench.queue.dead_letters().len(), 1);
}

#[tokio::test]
async fn on_result_can_change_single_results() {
    let bench = bench(2);
    let consumer = bench.consumer(fail).on_result(|result, message| match message.id() {
        "m-0" => Settlement::Ack,
        "m-1" if message.attempt() == 1 => Nack::retry_after(secs(60), "busy").into(),
        _ => default_on_result(result),
    });
    let _consumer = consumer.retry_policy(RetryPolicy::delays([secs(1)])).start().unwrap();
    bench.clock.advance(secs(60)).await;
    bench.expect(&[
        "work m-0 attempt 1: failed -> ack",
        "work m-1 attempt 1: failed -> retry in 60s (busy)",
        "work m-1 attempt 2: failed -> dead-letter (retry_exhausted:2: handler_error: down)",
    ]);
}

#[tokio::test]
async fn panics_and_broker_errors_end_no_worker() {
    let bench = bench(3);
    bench.queue.fail_next(Operation::Receive, Error::new(ErrorKind::Refused, "simulate"));
    let consumer = bench.consumer(async |_: Bytes, context: Context| match context.message().id() {
        "m-0" if context.attempt() == 1 => panic!("simulated"),
        _ => Ok::<_, HandlerError>(()),
    });
    let consumer = consumer.on_event(|_| panic!("simulated")).on_result(|result, message| {
        assert_ne!((message.id(), message.attempt()), ("m-1", 1), "simulated");
        default_on_result(result)
    });
    let consumer = consumer.start().unwrap();
    bench.clock.advance(secs(2)).await;
    assert_eq!(bench.queue.acked(), 3);
    assert_eq!(
        (consumer.stats().acked, consumer.stats().retried, consumer.stats().receive_errors),
        (3, 2, 1)
    );
}

#[tokio::test]
async fn a_shutdown_waits_for_handlers_and_requeues_prefetched_messages() {
    let bench = bench(100);
    let clock = bench.clock.clone();
    let consumer = bench.consumer(move |_: Bytes, context: Context| {
        // The first messages are fast, so that the source prefetches.
        let is_slow = context.message().id()[2..].parse::<u32>().unwrap() >= 50;
        clock.sleep(secs(if is_slow { 5 } else { 0 })).map(Ok::<_, HandlerError>)
    });
    let consumer = consumer.max_concurrent(3).start().unwrap();
    bench.clock.advance(secs(1) / 2).await;
    assert!(!bench.queue.prefetched().is_empty());
    let report = bench.stop(consumer.clone()).await;
    assert_eq!((report.finished, report.requeued, report.abandoned), (3, 0, 0));
    assert!(report.error.is_none() && report.took >= secs(4) && report.took < secs(5), "{report:?}");
    assert_eq!(
        (bench.queue.stats().ready, consumer.status(), consumer.health()),
        (47, Status::Stopped, Health::Closed)
    );
}

#[tokio::test]
async fn a_longer_drain_timeout_lets_slow_handlers_finish() {
    let bench = bench(1);
    let clock = bench.clock.clone();
    let consumer =
        bench.consumer(move |_: Bytes, _: Context| clock.sleep(secs(50)).map(Ok::<_, HandlerError>));
    let consumer = consumer.drain_timeout(secs(60)).start().unwrap();
    bench.clock.until_idle().await;
    assert_eq!(bench.stop(consumer).await.finished, 1);
}

#[tokio::test]
async fn run_stops_all_consumers_when_one_fails_and_returns_its_error() {
    let (one, other) = (bench(0), bench(0));
    one.queue.fail_next(Operation::Receive, Error::new(ErrorKind::Unauthorized, "simulate"));
    let consumers = [one.consumer(succeed).start().unwrap(), other.consumer(succeed).start().unwrap()];
    let ended = bounded("all consumers end", windlass::run(consumers.clone())).await;
    assert_eq!(ended.unwrap_err().kind(), ErrorKind::Unauthorized);
    let reports = [consumers[0].wait().await, consumers[1].wait().await];
    let errors: Vec<_> = reports.iter().map(|report| report.error.as_ref().map(Error::kind)).collect();
    assert_eq!(errors, [Some(ErrorKind::Unauthorized), None]);
}

#[tokio::test]
async fn a_handler_that_a_shutdown_cancels_costs_no_attempt() {
    let bench = bench(2);
    let consumer = bench.consumer(wait_for_cancellation).max_concurrent(2).start().unwrap();
    bench.clock.until_idle().await;
    let report = bench.stop(consumer).await;
    assert_eq!((report.finished, report.requeued), (0, 2));
    let journal = bench.journal.to_string();
    assert_eq!(journal.matches("interrupted -> requeue (shutting_down)\n").count(), 2, "{journal}");
    assert_eq!(Vec::from_iter(bench.queue.messages().iter().map(Message::attempt)), [1, 1]);
}

#[tokio::test]
async fn dropping_the_last_handle_stops_the_consumer() {
    let bench = bench(0);
    drop(bench.consumer(succeed).start().unwrap());
    bench.clock.until_idle().await;
    bench.publish(0, 1);
    bench.clock.advance(secs(1)).await;
    assert_eq!(bench.queue.stats().ready, 1);
}

#[tokio::test]
async fn run_ends_with_its_signal_or_a_permanent_error() {
    let bench = bench(1);
    let (stop, mut stopped) = watch::channel(false);
    let running = tokio::spawn(bench.consumer(succeed).run(async move { drop(stopped.changed().await) }));
    bench.queue.until(|queue| queue.acked() == 1).await.unwrap();
    stop.send(true).unwrap();
    assert_eq!(running.await.unwrap().unwrap().stats.acked, 1);

    bench.queue.fail_next(Operation::Receive, Error::new(ErrorKind::Unauthorized, "simulate"));
    let error = bench.consumer(succeed).run(pending()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unauthorized);
}

#[tokio::test]
async fn a_pause_returns_prefetched_messages_and_starts_no_handler() {
    let bench = bench(100);
    let clock = bench.clock.clone();
    let consumer = bench.consumer(move |_: Bytes, context: Context| {
        let slow = (context.message().id() == "m-50").then(|| clock.sleep(secs(5)));
        async move {
            if let Some(slow) = slow {
                slow.await;
            }
            Ok::<_, HandlerError>(())
        }
    });
    let consumer = consumer.start().unwrap();
    bench.clock.until_idle().await;
    assert!(!bench.queue.prefetched().is_empty());
    consumer.pause().await;
    assert_eq!(consumer.status(), Status::Paused(PauseReason::Requested));
    assert_eq!((bench.queue.stats().ready, bench.queue.stats().in_flight), (49, Some(1)));
    bench.clock.advance(secs(60)).await;
    assert_eq!(bench.queue.acked(), 51);
    consumer.resume();
    bench.clock.until_idle().await;
    assert_eq!(bench.queue.acked(), 100);
}

#[tokio::test]
async fn a_pause_ends_when_the_consumer_is_resumed() {
    let bench = bench(0);
    let consumer = bench.consumer(succeed).start().unwrap();
    bench.clock.until_idle().await;
    bounded("the pause ends", async { tokio::join!(consumer.pause(), async { consumer.resume() }) }).await;
    bench.publish(0, 1);
    bench.clock.until_idle().await;
    assert_eq!(bench.queue.acked(), 1);
}

#[tokio::test]
async fn a_handler_can_cancel_its_own_token() {
    let bench = bench(3);
    let handler = |_: Bytes, context: Context| {
        context.cancellation().cancel();
        std::future::ready(Ok::<_, HandlerError>(()))
    };
    let _consumer = bench.consumer(handler).start().unwrap();
    bench.clock.advance(secs(1)).await;
    assert_eq!(bench.queue.acked(), 3);
}

#[tokio::test]
async fn other_messages_wait_30_s_for_the_first_one_after_a_pause() {
    let bench = bench(0);
    let (ready, readiness) = watch::channel(false);
    let hang = |_: Bytes, context: Context| async move {
        if context.message().id() == "m-0" {
            pending::<()>().await;
        }
        Ok::<_, HandlerError>(())
    };
    let _consumer = bench.consumer(hang).max_concurrent(8).readiness(readiness).start().unwrap();
    bench.clock.until_idle().await;
    ready.send(true).unwrap();
    bench.clock.until_idle().await;
    bench.publish(0, 4);
    bench.clock.advance(secs(29)).await;
    assert_eq!(bench.queue.acked(), 0);
    bench.clock.advance(secs(2)).await;
    assert_eq!(bench.queue.acked(), 3);
}

#[tokio::test]
async fn a_bad_message_that_opens_the_circuit_is_dead_lettered_in_the_end() {
    let bench = bench(3);
    let handler = |_: Bytes, context: Context| {
        let is_bad = context.message().id() == "m-0";
        std::future::ready(if is_bad { Err(HandlerError::failed("bad")) } else { Ok(()) })
    };
    let breaker = CircuitBreaker::after_failures(2);
    let handler = WithPolicies::new(handler)
        .retry(3, Backoff::new(Duration::from_millis(100)))
        .circuit_breaker(breaker);
    let _consumer = bench.consumer(handler).start().unwrap();
    bench.clock.advance(secs(300)).await;
    assert_eq!((bench.queue.acked(), bench.queue.dead_letters().len()), (2, 1));
}

#[tokio::test]
async fn a_consumer_receives_nothing_until_its_service_is_ready() {
    let bench = bench(3);
    let (ready, readiness) = watch::channel(false);
    let consumer = bench.consumer(succeed).readiness(readiness).start().unwrap();
    bench.clock.advance(secs(60)).await;
    assert_eq!((bench.queue.stats().ready, consumer.status()), (3, Status::Paused(PauseReason::NotReady)));
    ready.send(true).unwrap();
    bench.clock.until_idle().await;
    assert_eq!(bench.queue.acked(), 3);
}

#[tokio::test]
async fn a_consumer_whose_health_check_is_gone_receives_messages() {
    let bench = bench(3);
    let (ready, readiness) = watch::channel(false);
    let consumer = bench.consumer(succeed).readiness(readiness).start().unwrap();
    bench.clock.advance(secs(1)).await;
    assert_eq!(consumer.status(), Status::Paused(PauseReason::NotReady));
    drop(ready);
    bench.clock.advance(secs(1)).await;
    assert_eq!((bench.queue.acked(), consumer.status()), (3, Status::Running));
}

#[tokio::test]
async fn a_message_that_fails_while_the_service_is_not_ready_keeps_its_attempt() {
    let bench = bench(1);
    let (ready, readiness) = watch::channel(true);
    let ready = Arc::new(ready);
    let consumer = bench.consumer({
        let ready = Arc::clone(&ready);
        move |_: Bytes, _: Context| {
            let first = ready.send_replace(false);
            async move { if first { Err(HandlerError::failed("down")) } else { Ok(()) } }
        }
    });
    let _consumer = consumer.readiness(readiness).start().unwrap();
    bench.clock.advance(secs(10)).await;
    bench.expect(&["work m-0 attempt 1: failed -> requeue (not_ready)"]);
}

#[tokio::test]
async fn a_circuit_breaker_stops_the_calls_during_an_outage() {
    let bench = bench(1_000);
    let down = Arc::new(Mutex::new(true));
    let is_down = Arc::clone(&down);
    let consumer = bench.consumer(move |_: Bytes, _: Context| {
        let down = *is_down.lock().unwrap();
        async move { if down { Err(HandlerError::failed("down")) } else { Ok(()) } }
    });
    let consumer =
        consumer.max_concurrent(8).circuit_breaker(CircuitBreaker::after_failures(20)).start().unwrap();
    bench.clock.advance(secs(600)).await;
    assert_eq!(consumer.status(), Status::Paused(PauseReason::CircuitOpen));
    let events = bench.journal.events().len();
    assert!(events < 60, "{events} handlers were called during the outage");
    *down.lock().unwrap() = false;
    bench.clock.advance(secs(60)).await;
    let dead = bench.queue.dead_letters().len() as u64;
    assert!(dead <= 12, "{dead} messages were dead-lettered");
    assert_eq!(bench.queue.acked() + dead, 1_000);
}

#[tokio::test]
async fn a_circuit_breaker_of_the_handler_pauses_the_consumer_too() {
    let bench = bench(10);
    let handler = WithPolicies::new(fail).circuit_breaker(CircuitBreaker::after_failures(3));
    let consumer = bench.consumer(handler).max_concurrent(2).start().unwrap();
    bench.clock.until_idle().await;
    assert_eq!(consumer.status(), Status::Paused(PauseReason::CircuitOpen));
    assert!(bench.journal.events().len() <= 4, "{}", bench.journal);
}

#[tokio::test]
async fn messages_with_the_same_key_are_handled_in_order() {
    let bench = bench(12);
    let ended = Arc::new(Mutex::new(Vec::new()));
    let (clock, order) = (bench.clock.clone(), Arc::clone(&ended));
    let consumer = bench.consumer(move |_: Bytes, context: Context| {
        let id = context.message().id().to_owned();
        let number: u64 = id[2..].parse().unwrap();
        // Later messages are faster, so they would end first if they ran at the same time.
        let (order, sleep) = (Arc::clone(&order), clock.sleep(Duration::from_millis(100 * (12 - number))));
        sleep.map(move |()| {
            order.lock().unwrap().push((number % 3, number));
            Ok::<_, HandlerError>(())
        })
    });
    let key = |message: &Message| Some((message.id()[2..].parse::<u64>().unwrap() % 3).to_string());
    let _consumer = consumer.max_concurrent(6).ordered_by(key).start().unwrap();
    bench.clock.advance(secs(10)).await;
    assert_eq!(bench.queue.acked(), 12);
    let ended = ended.lock().unwrap().clone();
    for key in 0..3 {
        let of_key: Vec<_> =
            ended.iter().filter(|(other, _)| *other == key).map(|(_, number)| *number).collect();
        assert!(of_key.is_sorted() && of_key.len() == 4, "{of_key:?}");
    }
}

#[tokio::test]
async fn a_handler_is_cancelled_when_its_lease_is_lost() {
    let bench = bench(0);
    bench.queue.set_lease(secs(30));
    bench.publish(0, 1);
    let _consumer = bench.consumer(wait_for_cancellation).start().unwrap();
    bench.clock.advance(secs(5)).await;
    bench.queue.cut_connections();
    bench.clock.advance(secs(6)).await;
    let journal = bench.journal.to_string();
    assert!(journal.contains("not settled"), "{journal}");
}

/// Simulates a process that dies while it handles a message.
async fn die(bench: &Bench) {
    let source = bench.queue.source();
    let _held = receive(&source).await;
    bench.queue.cut_connections();
}

#[tokio::test]
async fn a_message_that_may_kill_the_process_is_handled_alone() {
    let bench = bench(1);
    for _ in 0..10 {
        die(&bench).await;
    }
    bench.publish(1, 10);
    let (clock, most) = (bench.clock.clone(), Arc::new(AtomicUsize::new(0)));
    let (running, seen) = (Arc::new(AtomicUsize::new(0)), Arc::clone(&most));
    let consumer = bench.consumer(move |_: Bytes, context: Context| {
        let (clock, running, most) = (clock.clone(), Arc::clone(&running), Arc::clone(&most));
        async move {
            let others = running.fetch_add(1, Ordering::SeqCst);
            if context.message().id() == "m-0" {
                most.store(others, Ordering::SeqCst);
                clock.sleep(secs(1)).await;
                most.fetch_max(running.load(Ordering::SeqCst) - 1, Ordering::SeqCst);
            } else {
                // If these ran beside `m-0`, some would still run when it ends.
                clock.sleep(Duration::from_millis(700)).await;
            }
            running.fetch_sub(1, Ordering::SeqCst);
            Ok::<_, HandlerError>(())
        }
    });
    let _consumer = consumer.max_concurrent(4).start().unwrap();
    bench.clock.advance(secs(10)).await;
    assert_eq!((bench.queue.acked(), seen.load(Ordering::SeqCst)), (11, 0));
}

#[tokio::test]
async fn a_message_that_killed_20_processes_is_dead_lettered() {
    let bench = bench(1);
    for _ in 0..20 {
        die(&bench).await;
    }
    let _consumer = bench.consumer(succeed).start().unwrap();
    bench.clock.until_idle().await;
    let line = "work m-0 attempt 1: not_called -> dead-letter \
                (too_many_deliveries: 20 deliveries ended with a crash or a lost connection)";
    bench.expect(&[line]);
}

#[tokio::test]
async fn requeued_messages_do_not_keep_a_worker_busy() {
    let bench = bench(1);
    let consumer =
        bench.consumer(async |_: Bytes, _: Context| Err::<(), _>(HandlerError::BackpressureReject));
    let _consumer = consumer.start().unwrap();
    bench.clock.advance(secs(60)).await;
    let calls = bench.journal.events().len();
    assert!((50..100).contains(&calls), "{calls} calls in a minute");
}

/// The dead letters of a dead-letter queue stay in it.
#[tokio::test]
async fn letters_that_stay_do_not_keep_a_worker_busy() {
    let clock = ControlledClock::new();
    let letters = MemoryBroker::with_clock(clock.clone()).queue("orders.dlq");
    letters.publish("");
    let refuse = async |_: Bytes, _: Context| Err::<(), _>(HandlerError::terminal("unreadable"));
    let consumer = QueueConsumer::with_codec(letters.source(), Raw, refuse).start().unwrap();
    clock.advance(secs(60)).await;
    let calls = consumer.stats().dead_lettered;
    assert!((50..100).contains(&calls), "{calls} calls in a minute");
}

#[tokio::test]
async fn start_refuses_options_that_cannot_work() {
    let bench = bench(0);
    for workers in [0, usize::MAX] {
        let error = bench.consumer(succeed).max_concurrent(workers).start().unwrap_err();
        assert!(
            error.kind() == ErrorKind::Invalid && error.to_string().contains("max_concurrent"),
            "{error}"
        );
    }
    let zero = RetryPolicy::delays([Duration::ZERO]);
    assert_eq!(bench.consumer(succeed).retry_policy(zero).start().unwrap_err().kind(), ErrorKind::Invalid);
}

#[tokio::test]
async fn a_lost_connection_keeps_the_order_of_a_key() {
    let bench = bench(4);
    let calls = Arc::new(Mutex::new(Vec::new()));
    let (clock, log) = (bench.clock.clone(), Arc::clone(&calls));
    let consumer = bench.consumer(move |_: Bytes, context: Context| {
        log.lock().unwrap().push(context.message().id().to_owned());
        clock.sleep(secs(1)).map(Ok::<_, HandlerError>)
    });
    let _consumer = consumer.max_concurrent(4).ordered_by(|_| Some("key")).start().unwrap();
    bench.clock.until_idle().await;
    bench.queue.cut_connections();
    bench.clock.advance(secs(20)).await;
    assert_eq!(*calls.lock().unwrap(), ["m-0", "m-1", "m-2", "m-3"]);
    let acks = bench
        .journal
        .events()
        .into_iter()
        .filter(|event| event.settle_error.is_none() && event.settlement == Settlement::Ack);
    assert_eq!(Vec::from_iter(acks.map(|event| event.message.id().to_owned())), ["m-0", "m-1", "m-2", "m-3"]);
}

#[tokio::test]
async fn a_slow_message_does_not_end_the_time_alone_of_the_next_one() {
    let bench = bench(2);
    for _ in 0..10 {
        let source = bench.queue.source();
        let _held = (receive(&source).await, receive(&source).await);
        bench.queue.cut_connections();
    }
    bench.publish(2, 200);
    let (running, others) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(usize::MAX)));
    let (clock, seen) = (bench.clock.clone(), Arc::clone(&others));
    let consumer = bench.consumer(move |_: Bytes, context: Context| {
        let (clock, running, others) = (clock.clone(), Arc::clone(&running), Arc::clone(&others));
        async move {
            let before = running.fetch_add(1, Ordering::SeqCst);
            let is_second = context.message().id() == "m-1";
            if is_second {
                others.store(before, Ordering::SeqCst);
            }
            clock.sleep(secs(if context.message().id() == "m-0" { 80 } else { 1 })).await;
            let left = running.fetch_sub(1, Ordering::SeqCst) - 1;
            if is_second {
                others.fetch_max(left, Ordering::SeqCst);
            }
            Ok::<_, HandlerError>(())
        }
    });
    let _consumer = consumer.max_concurrent(3).start().unwrap();
    bench.clock.advance(secs(200)).await;
    assert_eq!(seen.load(Ordering::SeqCst), 0, "other messages were handled at the same time");
}

#[tokio::test]
async fn a_slow_trial_does_not_end_the_next_one() {
    let bench = bench(0);
    let (ready, readiness) = watch::channel(false);
    let calls = Arc::new(Mutex::new(Vec::new()));
    let (clock, log) = (bench.clock.clone(), Arc::clone(&calls));
    let consumer = bench.consumer(move |_: Bytes, context: Context| {
        let is_first = context.message().id() == "m-0";
        log.lock().unwrap().push(context.message().id().to_owned());
        let sleep = clock.sleep(secs(if is_first { 40 } else { 20 }));
        sleep.map(move |()| if is_first { Err(HandlerError::failed("slow")) } else { Ok(()) })
    });
    let _consumer = consumer.max_concurrent(3).readiness(readiness).start().unwrap();
    bench.clock.until_idle().await;
    ready.send(true).unwrap();
    bench.clock.until_idle().await;
    bench.publish(0, 5);
    // The second trial starts after 30 s and ends after 50 s.
    bench.clock.advance(secs(45)).await;
    assert_eq!(*calls.lock().unwrap(), ["m-0", "m-1"]);
}

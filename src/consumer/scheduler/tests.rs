//! Tests of the scheduler. A message is a name such as `a1`, whose letter is its key. `!` marks a suspect,
//! and `?` a message that shares no batch.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use super::{Mode, Order, Rules, Scheduler, Step};
use crate::clock::{Clock, SystemClock};
use crate::consumer::in_flight::InFlight;
use crate::message::Message;
use crate::source::crashes::Suspicion;
use crate::source::{Reader, Receipt};

const RULES: Rules = Rules {
    concurrency: 2,
    batch_size: 1,
    batch_wait: Duration::ZERO,
    per_key: 1,
    max_waiting: 100,
    max_waiting_bytes: 1_000,
    longest_wait: None,
    order: Order::ByKey,
    is_partitioned: false,
    has_exact_attempts: true,
    has_engine: true,
    idle_timeout: None,
    call_timeout: None,
    limits_deliveries: true,
    fixed_prefetch: None,
    retry_limits: crate::source::RetryLimits::NONE,
    reader: Reader {
        is_stream: false,
        keeps_deliveries: true,
        call_timeout: None,
        counts_crashes: true,
        is_ordered_by_key: false,
        retries_in_place: false,
        is_behind_wrapper: false,
    },
    is_sequential: false,
    max_deliveries: 1_000,
};

struct Run {
    scheduler: Scheduler,
    queue: VecDeque<&'static str>,
    started: HashMap<String, Box<InFlight>>,
    now: Instant,
}

fn names(messages: &[Box<InFlight>]) -> Vec<String> {
    messages.iter().map(|in_flight| in_flight.message.id().to_owned()).collect()
}

impl Run {
    fn new(rules: Rules, queue: &'static str) -> Self {
        let (queue, started) = (queue.split(' ').collect(), HashMap::new());
        Self { scheduler: Scheduler::new(rules), queue, started, now: SystemClock.now() }
    }

    fn arrive(&mut self, name: &str) {
        let mut in_flight = Box::new(InFlight::new(Message::new("").with_id(name), Receipt::new(), self.now));
        let place = &mut in_flight.place;
        (place.key, place.size) = (Some(name.as_bytes()[0].into()), 10);
        place.suspicion = name.ends_with('!').then_some(Suspicion::Crashes(10));
        place.small_batch = name.ends_with('?').then_some(1);
        self.scheduler.arrive(in_flight);
    }

    /// Takes all steps that the scheduler allows. Returns the messages that start.
    fn work(&mut self) -> String {
        let mut started = Vec::new();
        loop {
            self.scheduler.advance(self.now);
            let mut batch = Vec::new();
            match self.scheduler.next(&mut batch, false, self.now) {
                Step::Start => {
                    started.push(names(&batch).join("+"));
                    self.started.extend(names(&batch).into_iter().zip(batch));
                }
                Step::Receive(wanted) => {
                    self.scheduler.end_receive(wanted);
                    let Some(name) = self.queue.pop_front() else { break };
                    self.arrive(name);
                }
                Step::Wait | Step::Stop => break,
            }
        }
        started.join(" ")
    }

    fn finish(&mut self, name: &str) -> Box<InFlight> {
        let in_flight = self.started.remove(name).unwrap();
        self.scheduler.finish(std::slice::from_ref(&in_flight), true);
        in_flight
    }

    fn settle(&mut self, name: &str) -> String {
        let in_flight = self.finish(name);
        self.scheduler.leave(&in_flight);
        self.work()
    }

    fn wait(&mut self, seconds: u64) -> String {
        self.now += Duration::from_secs(seconds);
        self.work()
    }

    fn release(&mut self) -> String {
        let messages = self.scheduler.begin_release().expect("a release is due");
        assert_eq!(self.work(), "", "a message started during the release");
        self.scheduler.end_release();
        names(&messages).join(" ")
    }
}

#[test]
fn messages_are_received_only_for_free_workers() {
    let mut run = Run::new(RULES, "a1 a2 a3 b1 c1 d1");
    assert_eq!((&*run.work(), run.queue.len()), ("a1 b1", 2));
    assert_eq!((&*run.settle("a1"), run.queue.len()), ("a2", 2));
    assert_eq!((&*run.settle("b1"), run.queue.len()), ("c1", 1));
}

#[test]
fn a_key_is_reserved_until_the_settlement_ends_and_keys_take_turns() {
    let mut run = Run::new(Rules { concurrency: 1, ..RULES }, "a1 a2 a3 b1 b2 b3");
    run.work();
    let first = run.finish("a1");
    assert_eq!(run.work(), "b1");
    let second = run.finish("b1");
    assert_eq!(run.work(), "");
    run.scheduler.leave(&first);
    run.scheduler.leave(&second);
    assert_eq!([run.work(), run.settle("a2"), run.settle("b2"), run.settle("a3")], ["a2", "b2", "a3", "b3"]);
}

#[test]
fn waiting_messages_are_limited_in_number_and_in_size() {
    for rules in [Rules { max_waiting: 2, ..RULES }, Rules { max_waiting_bytes: 25, ..RULES }] {
        let mut run = Run::new(rules, "a1 a2 a3 a4 b1");
        assert_eq!((&*run.work(), run.scheduler.in_flight()), ("a1", 4));
        assert_eq!(run.settle("a1"), "a2 b1");
    }
}

#[test]
fn a_delayed_message_keeps_its_key_and_frees_its_worker() {
    let mut run = Run::new(Rules { concurrency: 1, ..RULES }, "a1 a2 b1");
    run.work();
    let (in_flight, due) = (run.finish("a1"), run.now + Duration::from_secs(2));
    run.scheduler.delay(in_flight, due);
    assert_eq!([run.work(), run.settle("b1"), run.wait(1)], ["b1", "", ""]);
    assert_eq!(run.scheduler.deadline(run.now), Some(due));
    assert_eq!([run.wait(1), run.settle("a1")], ["a1", "a2"]);
}

#[test]
fn a_suspect_runs_alone_between_two_releases() {
    let mut run = Run::new(RULES, "a1 a2 b1! c1");
    assert_eq!((&*run.work(), run.scheduler.may_release()), ("a1", false));
    assert_eq!([run.settle("a1"), run.release(), run.work()], ["", "a2", "b1!"]);
    assert_eq!([run.settle("b1!"), run.release(), run.work()], ["", "", "c1"]);
}

#[test]
fn hanging_handlers_delay_an_isolation_only_for_a_while() {
    let mut run = Run::new(Rules { concurrency: 3, ..RULES }, "a1 b1! c1");
    assert_eq!([run.work(), run.wait(30), run.release(), run.work()], ["a1", "", "", "b1!"]);
    assert_eq!([run.wait(59), run.wait(1)], ["", "c1"]);
}

#[test]
fn a_release_returns_messages_in_order_and_running_ones_keep_their_key() {
    let mut run = Run::new(Rules { concurrency: 3, ..RULES }, "a1 b1 b2 a2 b3");
    run.work();
    run.scheduler.set_mode(Mode::Paused);
    assert_eq!([run.settle("b1"), run.release()], ["", "b2 a2 b3"]);
    run.queue.extend(["b2", "a2", "b3"]);
    run.scheduler.set_mode(Mode::Running);
    assert_eq!([run.work(), run.settle("a1")], ["b2", "a2"]);
}

#[test]
fn waiting_messages_are_released_after_a_long_wait_or_while_the_service_is_down() {
    for (longest_wait, is_ready) in [(Some(Duration::from_secs(15)), true), (None, false)] {
        let mut run = Run::new(Rules { longest_wait, ..RULES }, "a1 a2");
        run.work();
        run.scheduler.observe(is_ready, None);
        assert_eq!((&*run.wait(10), run.scheduler.may_release()), ("", false));
        assert_eq!([run.wait(10), run.release()], ["", "a2"]);
    }
}

#[test]
fn a_key_can_have_several_slots() {
    let mut run = Run::new(Rules { concurrency: 4, per_key: 2, ..RULES }, "a1 a2 a3 a4 b1");
    assert_eq!(
        [run.work(), run.settle("a2"), run.settle("b1"), run.settle("a1")],
        ["a1 a2 b1", "a3", "", "a4"]
    );
    run.queue.extend(["a5", "a6"]);
    assert_eq!([run.work(), run.settle("a3"), run.settle("a4")], ["", "a5", "a6"]);
}

#[test]
fn a_batch_starts_when_it_is_complete_or_due_or_cannot_grow() {
    let rules = Rules { concurrency: 4, batch_size: 3, batch_wait: Duration::from_secs(2), ..RULES };
    let mut run = Run::new(rules, "a1 b1? a2 c1 d1 e1");
    assert_eq!([run.work(), run.wait(1), run.wait(1)], ["b1? a1+c1+d1", "", "e1"]);
    assert_eq!(Run::new(Rules { max_waiting_bytes: 15, ..rules }, "a1 b1 c1").work(), "a1+b1 c1");
}

#[test]
fn an_incomplete_batch_waits_for_keys_that_are_about_to_be_free() {
    let mut run = Run::new(Rules { batch_size: 3, ..RULES }, "a1 b1 a2 b2");
    for name in run.queue.split_off(0) {
        run.arrive(name);
    }
    assert_eq!(run.work(), "a1+b1");
    let batch = ["a1", "b1"].map(|name| run.started.remove(name).unwrap());
    run.scheduler.finish(&batch, true);
    let started = batch.map(|in_flight| {
        run.scheduler.leave(&in_flight);
        run.work()
    });
    assert_eq!(started, ["", "a2+b2"]);
}

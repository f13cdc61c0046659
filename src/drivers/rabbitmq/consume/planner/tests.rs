//! Tests the planner with a simulated channel.

use std::time::{Duration, Instant};

use super::{PAUSE, Planner, Reason, SHORTAGE, SURPLUS_TIMEOUT, Situation, Step};
use crate::clock::{Clock, SystemClock};
use crate::drivers::rabbitmq::consume::acks::Acks;
use crate::drivers::rabbitmq::consume::consumer_mode::ConsumerMode;
use crate::drivers::rabbitmq::inspect::profile::{Kind, Profile};
use crate::drivers::rabbitmq::rules::declaration::{Declaration, Version};
use crate::engine::Credit;
use crate::source::Prefetch;

/// A planner whose steps all succeed at once.
struct Channel {
    planner: Planner,
    profile: Profile,
    limits: Prefetch,
    acks: Acks,
    last_tag: u64,
    failures: Option<u32>,
    now: Instant,
}

fn profile(kind: Kind, version: Version, is_single: bool) -> Profile {
    let arguments = [("x-single-active-consumer", is_single)].into_iter().collect();
    let declaration = Declaration { durable: true, auto_delete: false, arguments };
    Profile {
        kind,
        counts_requeues: false,
        is_other_product: false,
        declaration: Some(declaration),
        version: Some(version),
    }
}

impl Channel {
    fn new(profile: Profile, limits: Prefetch) -> Self {
        let now = SystemClock.now();
        let planner = Planner::new(ConsumerMode::of(&profile, limits.ordered), None, now);
        Self { planner, profile, limits, acks: Acks::default(), last_tag: 0, failures: None, now }
    }

    fn shared() -> Self {
        Self::new(profile(Kind::Quorum, [4, 3, 6], false), Prefetch::default())
    }

    fn single(kind: Kind, version: Version) -> Self {
        Self::new(profile(kind, version, true), Prefetch::default())
    }

    /// Returns an ordered source of a release in which it cannot set its own timeout.
    fn ordered_with_timeout() -> Self {
        Self::new(profile(Kind::Quorum, [4, 2, 0], false), Prefetch::default()).ordered()
    }

    fn ordered(mut self) -> Self {
        self.limits.ordered = true;
        self
    }

    fn ask<T>(&mut self, question: impl FnOnce(&mut Planner, Situation<'_>) -> T) -> T {
        let Self { planner, profile, acks, failures, now, .. } = self;
        let situation = Situation {
            profile,
            acks,
            has_pushed: false,
            has_overflow: false,
            failures: *failures,
            now: *now,
        };
        question(planner, situation)
    }

    fn step(&mut self, count: usize) -> Step {
        let demand = Credit::new(count, self.limits);
        self.ask(|planner, situation| planner.next(demand, situation).0)
    }

    fn subscribe(&mut self, limit: usize) {
        self.planner.note_consumer(0, Duration::from_millis(1), &self.acks);
        self.planner.note_limit(limit);
    }

    /// Takes all steps for a demand, and returns the highest possible number of unsettled messages.
    fn want(&mut self, count: usize) -> usize {
        if self.planner.mode().is_fixed() && !self.planner.is_consuming() {
            let demand = Credit::new(count, self.limits);
            let limit = self.ask(|planner, situation| planner.first_fixed_limit(demand, situation));
            self.subscribe(limit);
        }
        match self.step(count) {
            Step::Replace(replacement) => {
                let limit = self.planner.next_limit(replacement, &self.acks, self.now);
                self.subscribe(limit);
            }
            Step::HandOver(reason) => {
                if let Some(limit) = self.ask(|planner, situation| planner.successor(reason, situation)) {
                    self.subscribe(limit);
                }
            }
            Step::Stop => self.planner.note_limit(0),
            Step::Stay | Step::TestClassicQueue => {}
            Step::Probe(_) => unreachable!("no demand asks for a probe"),
        }
        self.planner.total_limit(&self.acks)
    }

    fn deliver(&mut self, count: usize, failures: u32) {
        for _ in 0..count {
            self.last_tag += 1;
            self.planner.note_delivery(self.last_tag, failures > 0);
            self.acks.deliver(self.last_tag);
            self.failures = Some(failures);
        }
    }

    fn start_calls(&mut self, count: u64) {
        (1..=count).for_each(|tag| self.acks.set_in_use(tag, true));
    }

    /// Delivers and acks further messages.
    fn handle(&mut self, count: usize) {
        for _ in 0..count {
            self.deliver(1, 0);
            self.acks.ack(self.last_tag, self.now);
            self.acks.frames().for_each(drop);
        }
    }

    /// Returns the next channel, after the broker has ended this one.
    fn time_out(self) -> Self {
        let timeout = self.planner.last_timeout(true, &self.acks);
        let planner = Planner::new(self.planner.mode(), timeout, self.now);
        Self { planner, acks: Acks::default(), last_tag: 0, failures: None, ..self }
    }
}

#[test]
fn a_limit_grows_by_twice_the_missing_number_and_shrinks_only_when_most_is_surplus() {
    let mut channel = Channel::shared();
    let totals = [10, 10, 30, 45, 13, 12].map(|wanted| channel.want(wanted));
    assert_eq!(totals, [10, 10, 50, 50, 50, 12]);
    assert_eq!((channel.step(0), channel.want(0)), (Step::Stop, 0));
}

#[test]
fn a_slow_source_returns_its_surplus_unless_it_keeps_an_order() {
    for (mut channel, returns_surplus) in [(Channel::shared(), true), (Channel::shared().ordered(), false)] {
        channel.want(10);
        assert_eq!(channel.step(9), Step::Stay);
        channel.now += SURPLUS_TIMEOUT;
        assert!(matches!(channel.step(9), Step::Replace(found) if found.returns_surplus == returns_surplus));
    }
}

#[test]
fn no_prefetch_exceeds_the_protocol() {
    for mut channel in [Channel::shared(), Channel::single(Kind::Quorum, [4, 3, 6])] {
        assert_eq!(channel.want(100_000), 65_535);
    }
}

#[test]
fn a_single_active_consumer_starts_small_only_where_it_can_hand_over() {
    for (kind, version, first) in [
        (Kind::Classic, [3, 10, 8], 250),
        (Kind::Classic, [4, 3, 6], 2),
        (Kind::Quorum, [3, 13, 0], 250),
        (Kind::Quorum, [4, 2, 9], 2),
        (Kind::Quorum, [4, 3, 0], 250),
    ] {
        assert_eq!(Channel::single(kind, version).want(2), first, "{kind:?} {version:?}");
    }
    assert_eq!(Channel::single(Kind::Quorum, [4, 0, 5]).ordered().want(2), 250);
}

#[test]
fn a_fixed_prefetch_grows_after_a_lasting_shortage_while_its_credit_is_used_up() {
    let mut channel = Channel::single(Kind::Quorum, [4, 0, 5]);
    channel.want(4);
    channel.now += SHORTAGE;
    assert_eq!(channel.step(20), Step::Stay, "a standby must not hand over");

    channel.deliver(3, 0);
    assert_eq!(channel.step(20), Step::Stay);
    channel.now += SHORTAGE;
    assert_eq!(channel.step(20), Step::HandOver(Reason::Shortage { limit: 20 }));
    assert_eq!(channel.want(20), 4, "a message may be on its way");

    channel.deliver(1, 0);
    assert_eq!(channel.step(20), Step::Stay);
    channel.now += PAUSE;
    assert_eq!(channel.want(1_000), 4 + 250);
}

#[test]
fn a_fixed_consumer_first_takes_all_returned_messages() {
    let mut channel = Channel::single(Kind::Quorum, [4, 0, 5]);
    let mut total = channel.want(4);
    for expected in [8, 16, 32, 64, 128, 250, 250] {
        channel.deliver(total - channel.acks.unsettled.len(), 1);
        total = channel.want(4);
        assert_eq!(total, expected);
    }
}

#[test]
fn from_4_3_on_a_single_active_consumer_of_a_quorum_queue_has_its_own_timeout_and_no_successor() {
    let mut channel = Channel::single(Kind::Quorum, [4, 3, 6]);
    channel.want(1);
    assert!(channel.planner.turns_timeout_off());
    channel.deliver(250, 1);
    for _ in 0..3 {
        channel.now += PAUSE;
        assert_eq!(channel.step(1_000), Step::Stay);
    }
    assert_eq!(channel.time_out().want(1), 250, "it could never grow again");

    for mut other in [
        Channel::shared(),
        Channel::single(Kind::Classic, [4, 3, 6]),
        Channel::single(Kind::Quorum, [4, 2, 0]),
    ] {
        other.want(1);
        assert!(!other.planner.turns_timeout_off());
    }
}

#[test]
fn a_plain_source_of_a_shared_queue_has_its_own_timeout_only_if_it_keeps_an_order() {
    for (mut channel, expected) in [(Channel::shared(), false), (Channel::shared().ordered(), true)] {
        channel.want(1);
        assert_eq!(channel.planner.turns_timeout_off(), expected);
    }
}

#[test]
fn after_a_timeout_the_prefetch_is_lower_until_all_returned_messages_have_arrived() {
    let mut channel = Channel::ordered_with_timeout();
    channel.deliver(100, 0);
    channel.start_calls(1);
    channel.handle(16);
    let mut channel = channel.time_out();
    assert_eq!(channel.want(200), 8);
    channel.deliver(8, 1);
    channel.start_calls(1);
    assert_eq!(channel.want(200), 8);
    channel.handle(1);
    assert!(channel.want(200) >= 200);
}

#[test]
fn calls_that_outlast_many_timeouts_leave_room_for_one_more_message() {
    for mut channel in [Channel::shared(), Channel::single(Kind::Quorum, [3, 10, 8])] {
        channel.deliver(2, 0);
        channel.start_calls(2);
        for timeouts in 1..=5 {
            channel = channel.time_out();
            assert_eq!(channel.want(100), 3, "after {timeouts} timeouts");
            // The messages wait for their calls, so they are not in use.
            channel.deliver(2, timeouts);
            if timeouts == 2 {
                channel.handle(1);
            }
        }
    }
}

#[test]
fn late_calls_are_forgotten_once_their_messages_are_settled() {
    let mut channel = Channel::shared();
    channel.deliver(8, 0);
    channel.start_calls(8);
    let mut channel = channel.time_out();
    channel.deliver(8, 0);
    channel.start_calls(1);
    assert_eq!(channel.time_out().want(100), 2);
}

#[test]
fn after_a_timeout_a_source_reads_past_messages_that_cannot_start() {
    let mut channel = Channel::ordered_with_timeout();
    channel.deliver(5, 0);
    let mut channel = channel.time_out();
    while channel.acks.unsettled.len() < 5 {
        assert!(channel.want(100) > channel.acks.unsettled.len());
        channel.deliver(1, 1);
    }
    assert!(channel.want(100) > 5);
}

#[test]
fn only_a_fixed_consumer_leaves_by_closing_and_only_while_the_delivery_limit_allows() {
    for (failures, expected) in [(None, false), (Some(0), true), (Some(4), true), (Some(5), false)] {
        let mut single = Channel { failures, ..Channel::single(Kind::Quorum, [4, 3, 6]) };
        assert_eq!(single.ask(|planner, situation| planner.leaves_by_closing(situation)), expected);
        let mut shared = Channel { failures, ..Channel::shared() };
        assert!(!shared.ask(|planner, situation| planner.leaves_by_closing(situation)));
    }
}

fn keyed(version: Version, max_prefetch: Option<usize>) -> Channel {
    let mut channel = Channel::single(Kind::Quorum, version);
    channel.planner.decide(ConsumerMode::Keyed);
    channel.limits.of_single_consumer = max_prefetch;
    channel
}

#[test]
fn the_prefetch_of_a_keyed_queue_depends_on_one_setting() {
    for version in [[3, 10, 8], [4, 0, 5], [4, 3, 6]] {
        for (max_prefetch, expected) in
            [(None, 2_000), (Some(0), 1), (Some(16), 16), (Some(usize::MAX), 65_535)]
        {
            let mut channel = keyed(version, max_prefetch);
            channel.limits = channel.limits.with_messages(3).with_bytes(1);
            assert_eq!(channel.want(100), expected);
            channel.deliver(1, 30);
            channel.now += PAUSE;
            assert_eq!([0, 1, 70_000].map(|wanted| channel.step(wanted)), [Step::Stay; 3]);
            assert!(channel.ask(|planner, situation| planner.leaves_by_closing(situation)));
            assert_eq!(channel.time_out().want(1), expected);
        }
    }
}

#[test]
fn no_ordered_message_may_cross_a_cancel_where_the_queue_can_shuffle_it() {
    for (version, expected) in [([3, 10, 8], true), ([4, 0, 5], true), ([4, 3, 6], false)] {
        let mut limited = profile(Kind::Quorum, version, false);
        limited.declaration.as_mut().unwrap().arguments.insert("x-delivery-limit", 1_000);
        let mut channel = Channel::new(limited, Prefetch::default()).ordered();
        channel.step(100);
        channel.planner.note_delivery(1, false);
        assert_eq!(channel.planner.must_avoid_crossing(&channel.profile), expected, "{version:?}");
    }
}

use std::collections::BTreeSet;
use std::time::Duration;

use proptest::prelude::*;
use windlass::backoff::Backoff;

#[test]
fn a_long_first_delay_grows() {
    let backoff = Backoff::new(Duration::from_secs(60)).with_jitter(0.0);
    let seconds = [1, 2, 3, 4, 5, 6, 7].map(|attempt| backoff.delay(attempt, 0).as_secs());
    assert_eq!(seconds, [60, 120, 240, 480, 960, 1_800, 1_800]);
}

#[test]
fn a_first_delay_of_up_to_a_second_grows_to_30_seconds() {
    for millis in [1, 100, 999, 1_000] {
        let backoff = Backoff::new(Duration::from_millis(millis)).with_jitter(0.0);
        assert_eq!(backoff.delay(50, 0), Duration::from_secs(30));
    }
}

#[test]
fn the_longest_delays_keep_their_jitter() {
    let backoff = Backoff::new(Duration::from_secs(1));
    let delays: BTreeSet<_> = (0..100).map(|seed| backoff.delay(50, seed)).collect();
    assert!(delays.len() > 30, "{} different delays", delays.len());
    assert!(delays.first().unwrap().as_secs() >= 27 && delays.last().unwrap().as_secs() == 30, "{delays:?}");
}

proptest! {
    #![proptest_config(crate::support::seeded())]

    #[test]
    fn a_backoff_never_leaves_its_limits(
        first in any::<Duration>(),
        factor in prop::num::f64::ANY,
        max in any::<Duration>(),
        jitter in prop::num::f64::ANY,
        attempt in any::<u32>(),
        seed in any::<u64>(),
    ) {
        let backoff = Backoff::new(first).with_factor(factor).with_max(max).with_jitter(jitter);
        let delay = backoff.delay(attempt, seed);
        prop_assert!(delay >= Backoff::SHORTEST);
        prop_assert!(delay <= max.clamp(Backoff::SHORTEST, Backoff::LONGEST));
    }

    #[test]
    fn the_jitter_changes_a_delay_by_at_most_its_share(attempt in 1..10_u32, jitter in 0.0..1.0_f64, seed in any::<u64>()) {
        let backoff = Backoff::new(Duration::from_secs(1)).with_jitter(jitter).with_max(Duration::from_secs(2_000));
        let expected = 2_f64.powi(attempt as i32 - 1);
        let difference = (backoff.delay(attempt, seed).as_secs_f64() - expected).abs();
        prop_assert!(difference <= expected * jitter + 0.001, "{difference}");
    }
}

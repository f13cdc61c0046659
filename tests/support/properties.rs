//! The settings of property tests.

use proptest::test_runner::{Config, RngSeed};

/// Returns settings with which each run tries the same inputs. Set `PROPTEST_RNG_SEED` to try others.
pub fn seeded() -> Config {
    Config { rng_seed: RngSeed::Fixed(0), failure_persistence: None, ..Config::default() }
}

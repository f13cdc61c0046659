//! Routes messages as a topic exchange of RabbitMQ does.

use std::collections::BTreeSet;

#[derive(Default)]
pub(super) struct Exchange {
    /// Pairs of a queue and a pattern.
    pub(super) bindings: BTreeSet<(String, String)>,
    /// True for the exchange of a topic, which ignores patterns.
    pub(super) is_fanout: bool,
}

impl Exchange {
    /// Returns each queue with a matching pattern once.
    pub(super) fn queues(&self, key: &str) -> BTreeSet<String> {
        let matching = self.bindings.iter().filter(|(_, pattern)| self.is_fanout || matches(pattern, key));
        matching.map(|(queue, _)| queue.clone()).collect()
    }
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split('.').filter(|_| !text.is_empty())
}

fn matches(pattern: &str, key: &str) -> bool {
    let key: Vec<_> = words(key).collect();
    // The numbers of words that the pattern can have matched so far, in ascending order.
    let matched = words(pattern).fold(vec![0], |matched, part| match (part, matched.first()) {
        ("#", Some(&fewest)) => (fewest..=key.len()).collect(),
        _ => {
            let fits = |count: &usize| key.get(*count).is_some_and(|word| part == "*" || part == *word);
            matched.into_iter().filter(fits).map(|count| count + 1).collect()
        }
    });
    matched.contains(&key.len())
}

#[test]
fn a_star_matches_one_word_and_a_hash_any_number() {
    for (pattern, key) in
        [("a.*", "a.b"), ("a.#", "a"), ("#.c.#.e", "a.c.c.e"), ("#", ""), ("", ""), ("a.*", "a.")]
    {
        assert!(matches(pattern, key), "{pattern} {key}");
    }
    for (pattern, key) in [("a.*", "a"), ("a.*", "a.b.c"), ("*", ""), ("a*", "ab"), ("b.#", "a.b"), ("", "a")]
    {
        assert!(!matches(pattern, key), "{pattern} {key}");
    }
}

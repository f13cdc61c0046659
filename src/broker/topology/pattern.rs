//! Matches a routing key against the pattern of a topic binding.

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split('.').filter(|_| !text.is_empty())
}

pub(crate) fn matches(pattern: &str, key: &str) -> bool {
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

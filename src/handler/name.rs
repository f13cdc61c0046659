//! The default names of handlers.

/// Returns the name of a function or a type, without its path and its type parameters.
pub(super) fn of<H: ?Sized>() -> &'static str {
    shorten(std::any::type_name::<H>())
}

fn shorten(path: &str) -> &str {
    let mut depth = 0_usize;
    let mut before = ' ';
    let is_separator = |character: char| {
        let was_nested = depth > 0;
        match character {
            '<' => depth += 1,
            '>' if before != '-' => depth = depth.saturating_sub(1),
            _ => {}
        }
        before = character;
        was_nested || depth > 0 || character == ':'
    };
    path.split(is_separator).filter(|part| !part.is_empty() && !part.starts_with('{')).last().unwrap_or(path)
}

#[test]
fn a_name_has_no_path_and_no_parameters() {
    for path in [
        "shop::ship",
        "shop::ship<shop::Order>",
        "shop::ship::{{closure}}::{{closure}}",
        "shop::Shop<fn() -> std::vec::Vec<u8>>::ship::{{closure}}",
        "<shop::Shop as shop::Service>::ship",
    ] {
        assert_eq!(shorten(path), "ship");
    }
}

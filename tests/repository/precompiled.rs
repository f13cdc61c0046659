//! The large async functions are compiled in windlass, and not again in the user's crate. `src/precompiled.rs` says how.

use std::fs;
use std::path::Path;

use windlass::dead_letters::DeadLetters;
use windlass::memory::MemoryBroker;
use windlass::transfer::Transfer;
use windlass::{Connector, Consumers};

use crate::layers::files;

/// The room for a few references and a box.
const SHELL: usize = 96;

/// A future contains the futures that it awaits, unless they are boxed. So a small one brings little code with it.
#[test]
fn the_futures_of_large_functions_hold_only_their_arguments_and_a_box() {
    let broker = MemoryBroker::new().broker();
    let (letters, consumers) = (DeadLetters::new(&broker, "orders"), Consumers::default());
    let sizes = [
        ("open", size_of_val(&windlass::open("memory:")).saturating_sub(size_of::<Connector>())),
        ("shutdown_signal", size_of_val(&windlass::shutdown_signal())),
        ("run", size_of_val(&windlass::run([]))),
        ("Consumers::stop", size_of_val(&consumers.stop())),
        ("Broker::close", size_of_val(&broker.close())),
        ("DeadLetters::list", size_of_val(&letters.list())),
        ("DeadLetters::redrive", size_of_val(&letters.redrive())),
        ("Transfer::run", size_of_val(&Transfer::new(&broker, "orders", &broker, "parcels").run())),
    ];
    for (name, size) in sizes {
        assert!(size <= SHELL, "the future of `{name}` has {size} bytes; put its body behind `Precompiled`");
    }
}

#[test]
fn a_function_that_returns_a_precompiled_future_is_never_inlined() {
    let sources = files(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
    let mut functions = 0;
    for file in sources.iter().filter(|file| file.extension().is_some_and(|end| end == "rs")) {
        let text = fs::read_to_string(file).unwrap();
        for (end, _) in text.match_indices("-> Precompiled<") {
            functions += 1;
            let item = text[..end].rsplit("\n\n").next().unwrap();
            assert!(
                item.contains("#[inline(never)]"),
                "{}: add `#[inline(never)]` to\n{item}",
                file.display()
            );
        }
    }
    assert_ne!(functions, 0);
}

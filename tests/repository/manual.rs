//! Checks that the manual works both as plain Markdown and in rustdoc. `CONTRIBUTING.md` has the rules.
//!
//! rustdoc itself checks the path of an intra-doc link, but not its anchor.

use crate::markdown::{Link, Page, exists, files, read, split_anchor};

const INDEX: &str = "docs/README.md";
const MEASUREMENTS: [&str; 2] = ["docs/performance.md", "docs/reference/benchmarks.md"];
const RUSTDOC_LINKS: &str = "src/testing/guide/links.md";

fn manual() -> Vec<Page> {
    let pages = Vec::from_iter(files("docs", ".md").iter().map(|path| Page::read(path)));
    assert!(pages.len() > 30);
    pages
}

fn pages_in_rustdoc() -> impl Iterator<Item = Page> {
    manual().into_iter().chain([Page::read("CHANGELOG.md")])
}

fn all_pages() -> impl Iterator<Item = Page> {
    pages_in_rustdoc().chain(["README.md", "CONTRIBUTING.md", "SECURITY.md"].map(Page::read))
}

#[track_caller]
fn assert_exists(origin: &str, file: &str, anchor: Option<&str>) {
    assert!(exists(file), "{origin} links to the missing file {file}");
    if let Some(anchor) = anchor {
        let anchors = Page::read(file).anchors;
        assert!(
            anchors.iter().any(|found| found == anchor),
            "{origin} links to the missing section {file}#{anchor}"
        );
    }
}

/// Returns the file that a module shows. `module` is the rest of its path after `guide`.
fn file_of(module: &str) -> String {
    let path = module.replace("::", "/");
    match path.strip_prefix("/examples/") {
        Some(name) if exists(&format!("examples/{name}")) => format!("examples/{name}/main.rs"),
        Some(name) => format!("examples/{name}.rs"),
        None if path.is_empty() => INDEX.into(),
        None if path == "/changelog" => "CHANGELOG.md".into(),
        None => format!("docs{path}.md"),
    }
}

fn is_same_page(link: &Link, rustdoc_target: &str) -> bool {
    let (path, anchor) = split_anchor(rustdoc_target);
    let file = path.strip_prefix("crate::guide").map(file_of);
    file.as_ref() == Some(&link.file) && link.anchor.as_deref() == anchor
}

/// Returns the intra-doc link for a URL such as `source/enum.Nack.html#method.retry`.
///
/// `tests/run long package` checks that rustdoc writes such a page, with that anchor.
fn item_of(url: &str) -> String {
    let (page, anchor) = split_anchor(url);
    let mut path = Vec::from_iter(["crate"].into_iter().chain(page.split('/')));
    let file = path.pop().unwrap().trim_end_matches(".html");
    path.extend(file.split_once('.').map(|(_kind, name)| name));
    let path = path.join("::");
    match anchor.map(|anchor| (anchor, anchor.split_once('.'))) {
        None => path,
        Some((_, Some((_kind, member)))) => format!("{path}::{member}"),
        Some((heading, None)) => format!("{path}#{heading}"),
    }
}

#[test]
fn each_link_leads_to_a_file_and_a_section() {
    for page in all_pages() {
        assert!(
            page.undefined_labels.is_empty(),
            "{} does not define {:?}",
            page.path,
            page.undefined_labels
        );
        for link in &page.links {
            assert_exists(&page.path, &link.file, link.anchor.as_deref());
        }
    }
}

#[test]
fn each_link_has_the_same_target_in_rustdoc() {
    let targets = Page::read(RUSTDOC_LINKS).definitions;
    for Page { path, links, api_links, .. } in pages_in_rustdoc() {
        let target = |label: &str| {
            let target = targets.get(label);
            target.unwrap_or_else(|| panic!("{path}: {RUSTDOC_LINKS} does not define the label {label:?}"))
        };
        for link in links.iter().filter(|link| link.file != path) {
            let target = target(&link.label);
            assert!(is_same_page(link, target), "{path}: {link:?} leads to {target} in rustdoc");
        }
        for (label, url) in &api_links {
            assert_eq!(item_of(url), target(label).trim_end_matches('!'), "{path}: {label}");
        }
    }
}

#[test]
fn each_label_is_used() {
    let mut unused_in_rustdoc = Page::read(RUSTDOC_LINKS).definitions;
    for Page { path, links, api_links, definitions: mut unused, .. } in pages_in_rustdoc() {
        for label in links.iter().map(|link| &link.label).chain(api_links.keys()) {
            unused.remove(label);
            unused_in_rustdoc.remove(label);
        }
        assert!(unused.is_empty(), "remove {unused:?} from {path}");
    }
    assert!(unused_in_rustdoc.is_empty(), "remove {unused_in_rustdoc:?} from {RUSTDOC_LINKS}");
}

#[test]
fn doc_comments_and_errors_name_pages_and_sections_that_exist() {
    for file in files("src", ".rs") {
        let source = read(&file).replace("](crate::guide", "](guide");
        for rest in source.split("](guide").skip(1) {
            let (module, anchor) = split_anchor(rest.split(')').next().unwrap());
            assert_exists(&file, &file_of(module), anchor);
        }
        for page in source.split(['`', '"']).filter(|quoted| quoted.starts_with("docs/")) {
            assert_exists(&file, page, None);
        }
    }
}

/// rustdoc refuses a link in the index unless `src/testing/guide.rs` has its page.
#[test]
fn each_page_has_a_title_and_is_in_the_index() {
    let index = Page::read(INDEX);
    for Page { path, .. } in manual() {
        assert!(read(&path).starts_with("# "), "{path} has no title");
        assert!(path == INDEX || index.links.iter().any(|link| link.file == path), "add {path} to {INDEX}");
    }
}

#[test]
fn each_example_is_compiled_as_the_reader_sees_it() {
    for Page { path, examples, .. } in all_pages() {
        for example in examples {
            let hidden = example.code.lines().find(|line| line.split_whitespace().next() == Some("#"));
            assert_eq!(hidden, None, "{path} has a line that only rustdoc hides");
            assert!(!example.attributes.contains("ignore"), "{path} has an example that is not compiled");
            // An ordinary doctest drops test functions without compiling them.
            let is_test = example.code.contains("#[tokio::test");
            // The examples of the README form one file, which `tests/integration/build.rs` compiles.
            assert!(
                !is_test || path == "README.md" || example.attributes.contains("test_harness"),
                "{path} has a test without `test_harness`"
            );
        }
    }
}

#[test]
fn only_the_upgrade_page_names_a_version_of_windlass_or_a_commit() {
    let is_release =
        |word: &str| ["0.1.", "0.2.", "0.3."].iter().any(|minor| format!("{word}.").starts_with(minor));
    let is_commit = |word: &str| {
        let has_both = word.contains(char::is_numeric) && word.contains(char::is_alphabetic);
        (7..=8).contains(&word.len()) && word.chars().all(|c| c.is_ascii_hexdigit()) && has_both
    };
    for path in files("docs", ".md").into_iter().chain(["README.md".into()]) {
        let text = read(&path);
        // The figures in a table of measurements look like versions.
        let lines = text.lines().filter(|line| !line.starts_with('|') || !MEASUREMENTS.contains(&&*path));
        let words = lines.flat_map(|line| line.split(|c: char| !c.is_alphanumeric() && c != '.'));
        let found = Vec::from_iter(
            words.map(|word| word.trim_end_matches('.')).filter(|word| is_release(word) || is_commit(word)),
        );
        assert!(path == "docs/upgrading.md" || found.is_empty(), "{path} names {found:?}");
    }
}

#[test]
fn each_symptom_is_headed_by_words_that_windlass_prints() {
    // A backslash at the end of a line continues a string literal.
    let joined = |file: &String| String::from_iter(read(file).split("\\\n").map(str::trim_start));
    let sources = Vec::from_iter(files("src", ".rs").iter().map(joined));
    let page = read("docs/troubleshooting.md");
    let headings = Vec::from_iter(page.lines().filter_map(|line| line.strip_prefix("### ")));
    assert!(headings.len() > 10);
    for words in headings.iter().map(|heading| heading.trim_matches('`').trim()) {
        assert!(sources.iter().any(|source| source.contains(words)), "windlass does not print {words:?}");
    }
}

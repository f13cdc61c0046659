//! Checks that the manual works both as plain Markdown and in rustdoc. `CONTRIBUTING.md` has the rules.
//!
//! rustdoc itself checks the path of an intra-doc link, but not its anchor.

use crate::markdown::{Link, Page, anchor, exists, files, read, split_anchor};

const INDEX: &str = "docs/README.md";
const RUSTDOC_LINKS: &str = "src/guide/links.md";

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

/// Returns true if the file is the module `name`, or declares an item, a field or a variant of that name.
fn declares(file: &str, name: &str) -> bool {
    const KEYWORDS: [&str; 8] = ["pub", "async", "const", "fn", "struct", "enum", "trait", "type"];
    file.ends_with(&format!("/{name}.rs"))
        || read(file).lines().any(|line| {
            let mut words = line.trim_start().split(|c: char| !c.is_alphanumeric() && c != '_');
            words.find(|word| !KEYWORDS.contains(word)) == Some(name)
        })
}

fn has_doc_heading(file: &str, wanted: &str) -> bool {
    read(file).lines().filter_map(|line| line.split_once(" # ")).any(|(_, heading)| anchor(heading) == wanted)
}

fn is_same_target(link: &Link, rustdoc_target: &str) -> bool {
    let (path, anchor) = split_anchor(rustdoc_target);
    if let Some(module) = path.strip_prefix("crate::guide") {
        return link.file == file_of(module) && link.anchor.as_deref() == anchor;
    }
    let name = path.rsplit("::").next().unwrap();
    declares(&link.file, name) && anchor.is_none_or(|anchor| has_doc_heading(&link.file, anchor))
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
    for Page { path, links, .. } in pages_in_rustdoc() {
        for link in links.iter().filter(|link| link.file != path) {
            let target = targets.get(&link.label);
            let target = target
                .unwrap_or_else(|| panic!("{path}: {link:?} needs a label that {RUSTDOC_LINKS} defines"));
            assert!(is_same_target(link, target), "{path}: {link:?} leads to {target} in rustdoc");
        }
    }
}

#[test]
fn each_label_is_used() {
    let mut unused_in_rustdoc = Page::read(RUSTDOC_LINKS).definitions;
    for Page { path, links, definitions: mut unused, .. } in pages_in_rustdoc() {
        for link in links {
            unused.remove(&link.label);
            unused_in_rustdoc.remove(&link.label);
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

/// rustdoc refuses a link in the index unless `src/guide.rs` has its page.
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
            assert!(
                !is_test || example.attributes.contains("test_harness"),
                "{path} has a test without `test_harness`"
            );
        }
    }
}

//! Checks the links of the manual, and the test in the README. Rustdoc checks the page of a link, but not its section.

use std::fs;
use std::path::{Path, PathBuf};

fn read(path: impl AsRef<Path>) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn files(folder: impl AsRef<Path>, extension: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(folder)).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    let all = paths.flat_map(|path| if path.is_dir() { files(path, extension) } else { vec![path] });
    all.filter(|path| path.extension().is_some_and(|found| found == extension)).collect()
}

fn has_section(page: &str, anchor: &str) -> bool {
    let titles =
        page.lines().filter(|line| line.starts_with('#')).map(|line| line.trim_start_matches(['#', ' ']));
    let slug = |title: &str| title.to_lowercase().replace(' ', "-").replace(['`', ',', '.'], "");
    titles.map(slug).any(|slug| slug == anchor)
}

#[test]
fn each_link_to_a_section_of_a_guide_has_its_target() {
    let top = ["README.md", "CHANGELOG.md", "CONTRIBUTING.md"].map(PathBuf::from);
    let (mut links, mut broken) = (0, Vec::new());
    for file in [files("src", "md"), files("src", "rs"), top.into()].concat() {
        let text = read(&file);
        for link in text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            let (target, anchor) = link.split_once('#').unwrap_or((link, ""));
            let page = match target.split_once("guide::") {
                Some((_, name)) => read(format!("docs/{name}.md")),
                None if target.starts_with("src/") && target.ends_with(".md") => read(target),
                None if target.is_empty() && file.extension().is_some_and(|found| found == "md") => {
                    text.clone()
                }
                None => continue,
            };
            links += 1;
            if !anchor.is_empty() && !has_section(&page, anchor) {
                broken.push(format!("{}: {link}", file.display()));
            }
        }
    }
    assert!(links > 100 && broken.is_empty(), "{links} links, and these are broken: {broken:#?}");
}

#[test]
fn the_test_in_the_readme_is_one_of_these_tests() {
    assert!(
        include_str!("../../README.md").contains(include_str!("readme.rs")),
        "update tests/project/readme.rs"
    );
}

#[test]
fn the_source_in_the_readme_is_that_of_the_example() {
    let readme = read("README.md");
    let source = readme.split_once("```rust,ignore").unwrap().1.split_once("```").unwrap().0;
    assert!(source.contains("impl MessageSource") && read("examples/own_source/main.rs").contains(source));
}

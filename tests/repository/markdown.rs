//! Reads the headings, links and Rust examples of a Markdown file in the repository.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use pulldown_cmark::{BrokenLink, CodeBlockKind, Event, Options, Parser, Tag, TagEnd};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// The start of each link to the API documentation.
const API: &str = "https://docs.rs/windlass/latest/windlass/";

pub(crate) fn read(path: &str) -> String {
    fs::read_to_string(Path::new(ROOT).join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

pub(crate) fn exists(path: &str) -> bool {
    Path::new(ROOT).join(path).exists()
}

/// Returns the files below a directory, relative to the repository.
pub(crate) fn files(directory: &str, suffix: &str) -> Vec<String> {
    let mut found = Vec::new();
    for entry in fs::read_dir(Path::new(ROOT).join(directory)).unwrap().map(Result::unwrap) {
        let path = format!("{directory}/{}", entry.file_name().display());
        if entry.path().is_dir() {
            found.extend(files(&path, suffix));
        } else if path.ends_with(suffix) {
            found.push(path);
        }
    }
    found
}

#[derive(Default)]
pub(crate) struct Page {
    pub(crate) path: String,
    pub(crate) anchors: Vec<String>,
    /// Does not include URLs.
    pub(crate) links: Vec<Link>,
    /// The URL of each label that leads to the API documentation, without [`API`].
    pub(crate) api_links: BTreeMap<String, String>,
    /// The target of each label.
    pub(crate) definitions: BTreeMap<String, String>,
    pub(crate) undefined_labels: Vec<String>,
    pub(crate) examples: Vec<Example>,
}

#[derive(Debug)]
pub(crate) struct Link {
    /// Empty for an inline link.
    pub(crate) label: String,
    /// Relative to the repository.
    pub(crate) file: String,
    pub(crate) anchor: Option<String>,
}

pub(crate) struct Example {
    /// The text after the opening fence, such as `rust,no_run`.
    pub(crate) attributes: String,
    pub(crate) code: String,
}

impl Page {
    pub(crate) fn read(path: &str) -> Self {
        let text = read(path);
        let mut page = Self { path: path.into(), ..Self::default() };
        let on_broken_link = |link: BrokenLink<'_>| {
            page.undefined_labels.push(link.reference.to_string());
            None
        };
        let mut parser =
            Parser::new_with_broken_link_callback(&text, Options::ENABLE_TABLES, Some(on_broken_link));
        for (label, definition) in parser.reference_definitions().iter() {
            page.definitions.insert(label.into(), definition.dest.to_string());
        }
        while let Some(event) = parser.next() {
            let Event::Start(tag) = event else { continue };
            match &tag {
                Tag::Heading { .. } => page.anchors.push(anchor(&text_until(tag.to_end(), &mut parser))),
                Tag::Link { dest_url, id, .. } | Tag::Image { dest_url, id, .. }
                    if !dest_url.contains("://") =>
                {
                    page.links.push(Link::new(path, id, dest_url));
                }
                Tag::Link { dest_url, id, .. } if let Some(path) = dest_url.strip_prefix(API) => {
                    page.api_links.insert(id.to_string(), path.into());
                }
                Tag::CodeBlock(CodeBlockKind::Fenced(attributes)) if attributes.starts_with("rust") => {
                    let code = text_until(tag.to_end(), &mut parser);
                    page.examples.push(Example { attributes: attributes.to_string(), code });
                }
                _ => {}
            }
        }
        page
    }
}

impl Link {
    fn new(page: &str, label: &str, target: &str) -> Self {
        let (relative, anchor) = split_anchor(target);
        let mut file = Vec::from_iter(page.split('/'));
        if !relative.is_empty() {
            file.pop();
            for step in relative.split('/') {
                if step == ".." {
                    assert!(file.pop().is_some(), "{page}: {target} leaves the repository");
                } else {
                    file.push(step);
                }
            }
        }
        Self { label: label.into(), file: file.join("/"), anchor: anchor.map(Into::into) }
    }
}

pub(crate) fn split_anchor(target: &str) -> (&str, Option<&str>) {
    target.split_once('#').map_or((target, None), |(path, anchor)| (path, Some(anchor)))
}

/// Returns the anchor that both GitHub and rustdoc give a heading.
fn anchor(heading: &str) -> String {
    heading.to_lowercase().replace(' ', "-").replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), "")
}

fn text_until<'a>(end: TagEnd, events: impl Iterator<Item = Event<'a>>) -> String {
    let mut text = String::new();
    for event in events.take_while(|event| *event != Event::End(end)) {
        if let Event::Text(part) | Event::Code(part) = event {
            text += &part;
        }
    }
    text
}

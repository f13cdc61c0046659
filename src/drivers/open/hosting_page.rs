//! Checks the URLs of `docs/reference/hosting.md`. It only parses them, because some of their hosts exist.

use super::{foreign, fuzz, schemes};
use crate::network::url::split_scheme;

#[test]
fn each_url_is_accepted_by_its_driver() {
    let code_spans = include_str!("../../../docs/reference/hosting.md").split('`').skip(1).step_by(2);
    let urls = Vec::from_iter(code_spans.filter(|span| span.contains("://")));
    assert!(urls.len() > 25, "{urls:?}");
    for url in urls {
        let feature = schemes::feature(&split_scheme(url).0).unwrap_or_else(|| panic!("{url} has no driver"));
        assert_eq!(foreign::advise_lookalike(feature, url), None, "{url}");
        fuzz::read(url).unwrap_or_else(|error| panic!("{url}: {error:?}"));
    }
}

//! The front page of the documentation is short, and hides no type.

use std::collections::BTreeSet;

use crate::{
    import_order::use_paths,
    source_files::{find_word, read_source_files},
};

const TYPES_MAX: usize = 12;

/// The types that a file re-exports: those that the documentation shows, and those that it hides.
fn reexported_types(path: &str) -> (BTreeSet<String>, BTreeSet<String>) {
    let code = read_source_files().into_iter().find(|source| source.path == path).unwrap().code;
    let (mut shown, mut hidden) = (BTreeSet::new(), BTreeSet::new());
    for at in find_word(&code, "pub use crate::") {
        let tree = code[at + "pub use ".len()..].split(';').next().unwrap();
        let names = use_paths(tree).into_iter().filter_map(|mut path| path.pop());
        let is_hidden = code[..at].rsplit(';').next().unwrap().contains("#[doc(hidden)]");
        let types = if is_hidden { &mut hidden } else { &mut shown };
        types.extend(names.filter(|name| name.starts_with(char::is_uppercase)));
    }
    (shown, hidden)
}

#[test]
fn front_page_has_few_types_and_hides_none() {
    let (shown, hidden) = reexported_types("src/lib.rs");
    assert!(shown.contains("Agent") && shown.len() <= TYPES_MAX, "{shown:?}");
    assert!(hidden.is_empty(), "export these from a module in src/interface/groups.rs: {hidden:?}");
}

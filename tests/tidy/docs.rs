//! Checks that the documents name only things that exist, and have no broken links.

use std::path::Path;

use crate::source_files::{find_word, read_files, repository_root};

/// Names that look like those of this repository, but belong to other projects.
const EXTERNAL: &[&str] = &["Europe/Berlin", "pg_advisory_lock", r#"proxy_set_header Authorization "";"#];

/// Documents that also have the names of earlier releases.
const WITH_OLD_NAMES: &[&str] = &["CHANGELOG.md"];

/// Documents that also have names of the Python package.
const WITH_PYTHON_NAMES: &[&str] = &["docs/fencing.md", "docs/service.md", "docs/testing-your-program.md"];

/// A Markdown file without its fenced blocks.
struct Document {
    path: String,
    prose: String,
}

fn without_fenced_blocks(path: &str, text: &str) -> String {
    let mut is_fenced = false;
    let mut prose = String::new();
    for line in text.lines() {
        let is_fence = line.trim_start().starts_with("```");
        is_fenced ^= is_fence;
        prose.push_str(if is_fenced || is_fence { "" } else { line });
        prose.push('\n');
    }
    assert!(!is_fenced, "{path}: a fenced block is not closed");
    prose
}

fn documents() -> Vec<Document> {
    let mut documents = Vec::new();
    for (path, text) in read_files(
        &[
            "README.md",
            "ARCHITECTURE.md",
            "CHANGELOG.md",
            "CONTRIBUTING.md",
            "SECURITY.md",
            "docs",
            "benches/README.md",
            "deploy",
            "fuzz/README.md",
        ],
        &[".md"],
    ) {
        let prose = without_fenced_blocks(&path, &text);
        documents.push(Document { path, prose });
    }
    assert!(documents.len() >= 9, "only {} documents were found: the search is broken", documents.len());
    documents
}

/// The code spans of a text.
pub(crate) fn spans(text: &str) -> Vec<String> {
    text.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

/// The rows of all tables in a section of the second level, as cells.
pub(crate) fn table_rows(document: &str, heading: &str) -> Vec<Vec<String>> {
    let documents = documents();
    let prose = &documents.iter().find(|found| found.path == document).unwrap().prose;
    let (_, section) =
        prose.split_once(heading).unwrap_or_else(|| panic!("{document} has no heading {heading:?}"));
    let rows =
        section.lines().take_while(|line| !line.starts_with("## ")).filter(|line| line.starts_with('|'));
    rows.map(|row| row.trim_matches('|').split(" | ").map(|cell| cell.trim().to_owned()).collect()).collect()
}

/// All code and manifests of the repository, in one text.
fn code() -> String {
    let paths =
        ["src", "tests", "crates", "benches", "examples", "fuzz/src", "Cargo.toml", "fuzz/Cargo.toml"];
    read_files(&paths, &[".rs", ".toml"]).into_iter().map(|(_, text)| text).collect()
}

fn python_code() -> String {
    read_files(&["bindings/python/python"], &[".py"]).into_iter().map(|(_, text)| text).collect()
}

/// Tests, limits, settings and metrics are recognized by the underscores in their names, and paths by their slashes.
#[test]
fn names_in_documents_exist() {
    let root = repository_root();
    let rust = code();
    let with_python = format!("{rust}{}", python_code());
    let mut missing = Vec::new();
    let mut count = 0;
    for Document { path, prose } in documents() {
        let code = if WITH_PYTHON_NAMES.contains(&&*path) { &with_python } else { &rust };
        for span in spans(&prose).into_iter().filter(|span| !EXTERNAL.contains(&&**span)) {
            let is_path = span.chars().all(|c| c.is_ascii_alphanumeric() || "_-./".contains(c))
                && (span.contains('/') || span.ends_with(".rs") || span.ends_with(".md"))
                && !span.starts_with('/');
            let words = span.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
            let names = words.filter(|word| word.trim_matches('_').contains('_'));
            let is_missing = if is_path {
                count += 1;
                !["", "src"].iter().any(|folder| root.join(folder).join(&span).exists())
            } else {
                // The code has the names of variables without their prefix.
                let is_variable = |name: &str| {
                    name.strip_prefix("LEASEHOLD_").is_some_and(|it| code.contains(&format!("\"{it}\"")))
                };
                let is_unknown = |name: &str| find_word(code, name).next().is_none() && !is_variable(name);
                !WITH_OLD_NAMES.contains(&&*path) && names.inspect(|_| count += 1).any(is_unknown)
            };
            if is_missing {
                missing.push(format!("{path}: {span}"));
            }
        }
    }
    assert!(missing.is_empty(), "the documents name things that don't exist:\n{}", missing.join("\n"));
    assert!(count > 100, "only {count} names were found: the search is broken");
}

/// The anchors that GitHub and rustdoc create from the headings of a document.
fn anchors(prose: &str) -> Vec<String> {
    let headings = prose.lines().filter(|line| line.starts_with('#'));
    let letters =
        |c: char| if c == ' ' { Some('-') } else { (c.is_alphanumeric() || "-_".contains(c)).then_some(c) };
    headings
        .map(|line| line.trim_start_matches('#').trim().to_lowercase().chars().filter_map(letters).collect())
        .collect()
}

/// The targets of the links of the form `[text](target)`.
fn inline_links(prose: &str) -> impl Iterator<Item = &str> {
    prose.split("](").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0))
}

/// The labels and targets of the lines of the form `[label]: target`.
fn link_definitions(prose: &str) -> impl Iterator<Item = (&str, &str)> {
    prose.lines().filter_map(|line| line.strip_prefix('[')?.split_once("]: "))
}

#[test]
fn links_are_not_broken() {
    let (root, documents) = (repository_root(), documents());
    let mut broken = Vec::new();
    let mut count = 0;
    for Document { path, prose } in &documents {
        let definitions: Vec<(&str, &str)> = link_definitions(prose).collect();
        for link in inline_links(prose).chain(definitions.iter().map(|(_, link)| *link)) {
            count += 1;
            let (target, anchor) = link.split_once('#').unwrap_or((link, ""));
            let is_good = if target.contains("://") {
                // The project is not published, so it has no page on any site.
                !target.contains("leasehold")
            } else {
                let folder = Path::new(path).parent().unwrap();
                let file = if target.is_empty() { root.join(path) } else { root.join(folder).join(target) };
                let has_anchor = |text: String| {
                    anchors(&without_fenced_blocks(target, &text)).iter().any(|found| found == anchor)
                };
                file.exists() && (anchor.is_empty() || std::fs::read_to_string(file).is_ok_and(has_anchor))
            };
            if !is_good {
                broken.push(format!("{path}: {link}"));
            }
        }
        // "[text][label]" and "[`Type`]", but not the text of "[`code`][label]".
        let labels = prose.split("][").skip(1).chain(prose.split("[`").skip(1));
        let labels = labels.filter_map(|rest| rest.split_once(']'));
        for (label, _) in labels.filter(|(_, rest)| !rest.starts_with('[')) {
            let is_defined =
                definitions.iter().any(|(defined, _)| defined.trim_matches('`') == label.trim_matches('`'));
            if !is_defined && !prose.contains(&format!("[`{label}](")) {
                broken.push(format!("{path}: [{label}] is not defined"));
            }
        }
    }
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
    assert!(count > 50, "only {count} links were found: the search is broken");
}

#[test]
fn index_of_the_readme_has_every_page() {
    let index = table_rows("README.md", "## Documentation").concat().concat();
    let paths = documents().into_iter().map(|document| document.path);
    let pages: Vec<String> =
        paths.filter_map(|path| Some(path.strip_prefix("docs/")?.strip_suffix(".md")?.to_owned())).collect();
    let missing: Vec<_> = pages.iter().filter(|page| !index.contains(&format!("][{page}]"))).collect();
    assert!(missing.is_empty(), "add these pages to the index in README.md: {missing:?}");
    assert!(pages.len() > 15, "only {} pages were found: the search is broken", pages.len());
}

/// Each of the rules in ARCHITECTURE.md has an argument and names a test that exists.
#[test]
fn every_rule_has_an_argument_and_a_test() {
    let (code, documents) = (code(), documents());
    let architecture = documents.iter().find(|document| document.path == "ARCHITECTURE.md").unwrap();
    for number in 1..=11 {
        let (_, rule) = architecture
            .prose
            .split_once(&format!("\n### L{number}. "))
            .unwrap_or_else(|| panic!("there is no rule L{number}"));
        let rule = rule.split("\n#").next().unwrap();
        let (argument, tests) =
            rule.split_once("Tests: ").unwrap_or_else(|| panic!("L{number} names no test"));
        assert!(argument.len() > 200, "L{number} has no argument");
        for test in spans(tests) {
            let name = test.rsplit("::").next().unwrap();
            assert!(code.contains(&format!("fn {name}(")), "L{number}: there is no test {test}");
        }
    }
}

/// rustdoc shows the pages that `lib.rs` includes. A link to a file would be dead there, so it needs a second definition.
#[test]
fn links_work_in_rustdoc() {
    let read = |path: &str| std::fs::read_to_string(repository_root().join(path)).unwrap();
    let (lib, manual_links) = (read("src/lib.rs"), read("src/manual_links.md"));
    let file = "src/manual_links.md";
    let is_file = |link: &str| !link.starts_with('#') && !link.contains("://") && !link.ends_with(".png");
    let (mut faults, mut count) = (Vec::new(), 0);
    for Document { path, prose } in documents() {
        let is_included = path.strip_prefix("docs/").is_some_and(|page| lib.contains(&format!("\"{page}\"")));
        if !is_included && path != "README.md" {
            if path.starts_with("docs/") && read(&path).contains("```rust") {
                faults.push(format!("{path}: no test runs its examples; add the page to src/lib.rs"));
            }
            continue;
        }
        count += 1;
        for link in inline_links(&prose).filter(|link| is_file(link)) {
            faults.push(format!(
                "{path}: ({link}): write [text][label], and define the label here and in {file}"
            ));
        }
        for (label, _) in link_definitions(&prose).filter(|(_, link)| is_file(link)) {
            if !manual_links.contains(&format!("[{label}]: ")) {
                faults.push(format!("{path}: define [{label}] in {file}, too"));
            }
        }
    }
    assert!(faults.is_empty(), "\n{}", faults.join("\n"));
    assert!(count > 15, "only {count} pages were found: the search is broken");
}

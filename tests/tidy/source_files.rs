//! Reads the source files, and separates code from comments and literals, and product code from tests.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

/// The repository's folder.
pub(crate) fn repository_root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

/// A Rust file.
pub(crate) struct SourceFile {
    /// Relative to the repository, with `/`.
    pub(crate) path: String,
    /// The whole file.
    pub(crate) text: String,
    /// The text without comments and the contents of literals. They are replaced by spaces, so the lines are the same.
    pub(crate) code: String,
    /// The code without everything under `#[cfg(test)]`. Empty for a file that only tests use.
    pub(crate) product_code: String,
}

impl SourceFile {
    fn new(path: String, text: String) -> Self {
        let code = blank_comments_and_literals(&text);
        let is_product = path.starts_with("src/") || path.starts_with("crates/") && path.contains("/src/");
        let is_product = is_product && !path.contains("/tests/");
        let product_code = if is_product { blank_test_items(&code) } else { String::new() };
        Self { path, text, code, product_code }
    }

    /// Whether it is compiled for tests only.
    pub(crate) fn is_test_code(&self) -> bool {
        self.product_code.is_empty()
    }
}

/// Reads the files with these suffixes in these folders. Returns their relative paths and contents, sorted by path.
pub(crate) fn read_files(folders: &[&str], suffixes: &[&str]) -> Vec<(String, String)> {
    fn walk(folder: &Path, into: &mut Vec<PathBuf>) {
        let Ok(items) = fs::read_dir(folder) else { return };
        for item in items {
            let path = item.unwrap().path();
            // Cargo's output is not source code.
            if path.is_dir() && !path.ends_with("target") {
                walk(&path, into)
            } else if path.is_file() {
                into.push(path)
            }
        }
    }
    let root = repository_root();
    let mut found = Vec::new();
    for folder in folders {
        let path = root.join(folder);
        if path.is_file() { found.push(path) } else { walk(&path, &mut found) }
    }
    found.sort();
    let relative = |path: &Path| {
        path.strip_prefix(&root).unwrap().to_str().unwrap().replace(std::path::MAIN_SEPARATOR, "/")
    };
    let matching =
        found.iter().filter(|path| suffixes.iter().any(|suffix| path.to_str().unwrap().ends_with(suffix)));
    matching.map(|path| (relative(path), fs::read_to_string(path).unwrap())).collect()
}

/// Reads all Rust files of the repository.
pub(crate) fn read_source_files() -> Vec<SourceFile> {
    let mut source_files: Vec<SourceFile> =
        read_files(&["src", "crates", "bindings", "tests", "benches", "examples", "fuzz/src"], &[".rs"])
            .into_iter()
            .map(|(path, text)| SourceFile::new(path, text))
            .collect();
    assert!(source_files.len() > 50, "only {} files were found: the search is broken", source_files.len());
    let test_modules: BTreeSet<String> = source_files.iter().flat_map(test_modules).collect();
    for source in &mut source_files {
        let stem = source.path.trim_end_matches(".rs");
        if test_modules.iter().any(|module| stem == module || stem.starts_with(&format!("{module}/"))) {
            source.product_code.clear();
        }
    }
    source_files
}

/// Attributes of modules for tests. The fuzzer also uses the modules with the last two.
const TEST_ATTRIBUTES: [&str; 3] =
    ["#[cfg(test)]", "#[cfg(feature = \"test-support\")]", "#[cfg(any(test, feature = \"test-support\"))]"];

/// The paths of the modules that this file declares under one of [`TEST_ATTRIBUTES`], without `.rs`.
fn test_modules(source: &SourceFile) -> Vec<String> {
    let (folder, file) = source.path.rsplit_once('/').unwrap();
    let inside = match file {
        "mod.rs" | "lib.rs" | "main.rs" => folder.to_owned(),
        other => format!("{folder}/{}", other.trim_end_matches(".rs")),
    };
    let attributes = source.text.lines().map(|line| TEST_ATTRIBUTES.contains(&line.trim()));
    let items = attributes.zip(source.code.lines().skip(1)).filter(|(is_test_code, _)| *is_test_code);
    items
        .filter_map(|(_, item)| {
            let item = item.trim_start();
            let item = item.strip_prefix("pub(crate) ").unwrap_or(item).strip_prefix("mod ")?;
            let (name, _) = item.split_once(';').filter(|(name, _)| !name.contains('{'))?;
            Some(format!("{inside}/{name}"))
        })
        .collect()
}

/// The line of a position in a text, from 1.
pub(crate) fn line_number(text: &str, at: usize) -> usize {
    text[..at].matches('\n').count() + 1
}

/// The positions of a word in the code. Parts of longer words don't count.
pub(crate) fn find_word<'a>(code: &'a str, word: &'a str) -> impl Iterator<Item = usize> + 'a {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    code.match_indices(word).map(|(at, _)| at).filter(move |&at| {
        let before = code[..at].chars().next_back();
        let after = code[at + word.len()..].chars().next();
        let continues_before = word.starts_with(is_word) && before.is_some_and(is_word);
        let continues_after = word.ends_with(is_word) && after.is_some_and(is_word);
        !continues_before && !continues_after
    })
}

/// The text from its first character, an opening bracket, to the matching closing one.
pub(crate) fn bracket_group(text: &str) -> &str {
    let mut depth = 0;
    for (at, c) in text.char_indices() {
        match c {
            '(' | '{' | '[' => depth += 1,
            ')' | '}' | ']' => depth -= 1,
            _ => {}
        }
        if depth == 0 {
            return &text[..=at];
        }
    }
    text
}

/// Replaces comments and the contents of literals by spaces.
fn blank_comments_and_literals(text: &str) -> String {
    let chars: Vec<char> = text.chars().collect();
    let mut out = String::with_capacity(text.len());
    let at = |i: usize| chars.get(i).copied().unwrap_or('\0');
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    let mut i = 0;
    let keep_line = |c: char| if c == '\n' { '\n' } else { ' ' };
    while i < chars.len() {
        let c = chars[i];
        if c == '/' && at(i + 1) == '/' {
            while i < chars.len() && chars[i] != '\n' {
                out.push(' ');
                i += 1;
            }
        } else if c == '/' && at(i + 1) == '*' {
            let mut depth = 0;
            while i < chars.len() {
                let opens = at(i) == '/' && at(i + 1) == '*';
                let closes = at(i) == '*' && at(i + 1) == '/';
                depth = depth + i32::from(opens) - i32::from(closes);
                let step = if opens || closes { 2 } else { 1 };
                (i..i + step).for_each(|i| out.push(keep_line(at(i))));
                i += step;
                if depth == 0 {
                    break;
                }
            }
        } else if c == 'r'
            && (at(i + 1) == '"' || at(i + 1) == '#')
            && !(i > 0 && is_word(at(i - 1)) && at(i - 1) != 'b')
        {
            let hashes = (i + 1..chars.len()).take_while(|&j| chars[j] == '#').count();
            if at(i + 1 + hashes) != '"' {
                // A raw identifier.
                out.push(c);
                i += 1;
                continue;
            }
            let ends = |j: usize| chars[j] == '"' && (1..=hashes).all(|k| at(j + k) == '#');
            let body = i + 2 + hashes;
            let close = (body..chars.len()).find(|&j| ends(j)).unwrap_or(chars.len() - 1);
            (i..body).for_each(|j| out.push(chars[j]));
            (body..close).for_each(|j| out.push(keep_line(chars[j])));
            (close..=close + hashes).for_each(|j| out.push(at(j)));
            i = close + hashes + 1;
        } else if c == '"' || (c == '\'' && (at(i + 1) == '\\' || at(i + 2) == '\'')) {
            out.push(c);
            i += 1;
            while i < chars.len() && chars[i] != c {
                let step = if chars[i] == '\\' { 2 } else { 1 };
                (i..i + step).for_each(|j| out.push(keep_line(at(j))));
                i += step;
            }
            out.push(c);
            i += 1;
        } else {
            out.push(c);
            i += 1;
        }
    }
    out
}

/// Replaces every item under `#[cfg(test)]` by spaces.
fn blank_test_items(code: &str) -> String {
    const ATTRIBUTE: &str = "#[cfg(test)]";
    let mut out = String::with_capacity(code.len());
    let mut rest = code;
    while let Some(at) = rest.find(ATTRIBUTE) {
        out.push_str(&rest[..at]);
        let item = &rest[at..];
        let body = ATTRIBUTE.len() + item[ATTRIBUTE.len()..].find(['{', ';']).unwrap_or(0);
        let end = body + if item[body..].starts_with('{') { bracket_group(&item[body..]).len() } else { 1 };
        out.extend(item[..end].chars().map(|c| if c == '\n' { '\n' } else { ' ' }));
        rest = &item[end..];
    }
    out.push_str(rest);
    out
}

#[test]
fn comments_literals_and_tests_are_not_code() {
    let code = blank_comments_and_literals(
        "a // x::y\nlet s = \"crate::b\\\"\"; /* c\n /* d */ */ 'l' '\\'' &'e str r#\"f\"g\"# b\"h\" i\n",
    );
    assert_eq!(code.lines().count(), 3);
    for blanked in ["x::y", "crate", "c\n", "d", "l'", "f", "g", "h"] {
        assert!(!code.contains(blanked), "{blanked:?} is still in {code:?}");
    }
    for word in ["a ", "let s", "&'e str", " i"] {
        assert!(code.contains(word), "{word:?} is missing in {code:?}");
    }
    assert_eq!(find_word("unwrap() my_unwrap() unwrap_or()", "unwrap").count(), 1);
    let modules = "#[cfg(test)]\nmod a;\n    #[cfg(any(test, feature = \"test-support\"))]\npub(crate) mod b;\n\
                   #[cfg(feature = \"test-support\")]\nmod c;\n#[cfg(test)]\nmod d {}\nmod e;\n";
    assert_eq!(
        test_modules(&SourceFile::new("src/x/mod.rs".to_owned(), modules.to_owned())),
        ["src/x/a", "src/x/b", "src/x/c"]
    );
    let product_code = blank_test_items("a #[cfg(test)] mod t { b { } } c #[cfg(test)] mod u; d");
    assert!(product_code.split_whitespace().eq(["a", "c", "d"]), "{product_code:?}");
}

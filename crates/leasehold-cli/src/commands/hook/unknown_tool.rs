//! Guesses whether a tool that the hook doesn't know, such as one of another server, changes the files that it names.

use serde_json::Value;

const READING_VERBS: [&str; 9] = ["read", "get", "list", "search", "find", "grep", "view", "show", "open"];
const EDITING_VERBS: [&str; 7] = ["write", "overwrite", "edit", "replace", "patch", "insert", "append"];
/// These also apply to comments, issues and other things that mention a file.
const GENERAL_VERBS: [&str; 7] = ["create", "update", "save", "delete", "remove", "move", "rename"];
const FILE_NOUNS: [&str; 6] = ["file", "files", "directory", "dir", "folder", "notebook"];
/// Arguments with the new text of a file.
const CONTENT_KEYS: [&str; 7] =
    ["content", "contents", "file_text", "edits", "new_string", "newString", "new_str"];

pub(super) fn seems_to_edit(tool: &str, arguments: &Value) -> bool {
    let words = words(tool.rsplit("__").next().unwrap_or(tool).trim_start_matches("MCP:"));
    let position = |list: &[&str]| words.iter().position(|word| list.contains(&word.as_str()));
    let is_about_files = words.len() == 1 || position(&FILE_NOUNS).is_some();
    let edits = position(&EDITING_VERBS).or(position(&GENERAL_VERBS).filter(|_| is_about_files));
    match (position(&READING_VERBS), edits) {
        // `get_patch` reads, and `search_replace` doesn't.
        (Some(reads), Some(edits)) => edits < reads || words[edits] == "replace",
        (None, Some(_)) => true,
        (_, None) => CONTENT_KEYS.iter().any(|key| arguments.get(key).is_some()),
    }
}

/// Splits `editFile` and `edit_file` alike.
fn words(name: &str) -> Vec<String> {
    let mut spaced = String::new();
    for (previous, c) in std::iter::once(' ').chain(name.chars()).zip(name.chars()) {
        if previous.is_lowercase() && c.is_uppercase() {
            spaced.push(' ');
        }
        spaced.push(if c.is_alphanumeric() { c.to_ascii_lowercase() } else { ' ' });
    }
    spaced.split_whitespace().map(str::to_owned).collect()
}

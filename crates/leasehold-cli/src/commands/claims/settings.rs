//! Reads what the settings of coding agents in a folder say about leasehold.

use std::path::{Path, PathBuf};

use serde_json::Value;

use super::shell_words::shell_words;
use crate::input::file;

/// The files that make their folder a project. Names of claims depend on this list.
const PROJECT_FILES: [&str; 5] =
    [".mcp.json", ".claude/settings.json", ".gemini/settings.json", ".cursor/mcp.json", ".codex/config.toml"];
const OTHER_FILES: [&str; 4] =
    [".vscode/mcp.json", ".claude/settings.local.json", ".cursor/hooks.json", ".codex/hooks.json"];
const SERVER_LISTS: [&str; 3] = ["mcpServers", "servers", "mcp_servers"];

/// A server or a hook of leasehold in a file of settings.
pub(crate) struct Entry {
    pub(crate) file: PathBuf,
    pub(crate) is_hook: bool,
    words: Vec<String>,
}

impl Entry {
    pub(crate) fn prefix(&self) -> &str {
        value_of(&self.words, "--prefix").unwrap_or_default()
    }

    pub(crate) fn root(&self) -> Option<&str> {
        value_of(&self.words, "--root")
    }
}

/// The first server and the first hook of each file in this folder.
pub(crate) fn entries(folder: &Path) -> Vec<Entry> {
    let mut entries = Vec::new();
    for file in PROJECT_FILES.iter().chain(&OTHER_FILES).map(|name| folder.join(name)) {
        let parse = |text: String| serde_json::from_str(&text).ok().or_else(|| toml::from_str(&text).ok());
        let Some(settings): Option<Value> = read(&file).and_then(parse) else { continue };
        let server = SERVER_LISTS.iter().find_map(|list| settings.get(list)?.get("leasehold"));
        let server = server.map(|server| serde_json::from_value(server["args"].clone()).unwrap_or_default());
        for (is_hook, words) in [(false, server), (true, find_hook(&settings["hooks"]).map(shell_words))] {
            entries.extend(words.map(|words| Entry { file: file.clone(), is_hook, words }));
        }
    }
    entries
}

/// Whether leasehold is set up in this folder.
pub(super) fn has_settings(folder: &Path) -> bool {
    PROJECT_FILES.iter().filter_map(|name| read(&folder.join(name))).any(|text| text.contains("leasehold"))
}

/// Whether the settings in this folder name a root above it.
pub(super) fn has_root_above(folder: &Path) -> bool {
    let is_above = |root: PathBuf| folder != root && folder.starts_with(root);
    let entries = entries(folder);
    let mut roots = entries.iter().filter_map(Entry::root);
    roots.any(|root| folder.join(root).canonicalize().is_ok_and(is_above))
}

/// The program may have a name such as `leasehold-0.2.0`, and may stand in the script of another shell.
pub(crate) fn is_hook_command(command: &str) -> bool {
    let command = command.replace(['\'', '"'], "");
    let mut programs =
        command.match_indices(" hook").filter_map(|(at, _)| command[..at].rsplit([' ', '/']).next());
    programs.any(|program| program.contains("leasehold"))
}

pub(crate) fn value_of<'a>(words: &'a [String], flag: &str) -> Option<&'a str> {
    let separate = words.windows(2).find(|pair| pair[0] == flag).map(|pair| pair[1].as_str());
    separate.or_else(|| words.iter().find_map(|word| word.strip_prefix(flag)?.strip_prefix('=')))
}

fn find_hook(value: &Value) -> Option<&str> {
    match value {
        Value::String(command) => Some(command.as_str()).filter(|command| is_hook_command(command)),
        Value::Array(items) => items.iter().find_map(find_hook),
        Value::Object(members) => members.values().find_map(find_hook),
        _ => None,
    }
}

fn read(path: &Path) -> Option<String> {
    path.is_file().then(|| file::read_text(path, file::CONFIG_BYTES_MAX).ok())?
}

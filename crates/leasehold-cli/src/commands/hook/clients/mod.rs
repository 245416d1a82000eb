//! [`Format`]: how a coding agent talks to its hook. Each of them has a file here.

mod claude_code;
mod codex;
mod cursor;
mod gemini_cli;
mod vs_code;

use serde_json::{Map, Value, json};

pub(super) use self::{claude_code::LAYOUT as CLAUDE_LAYOUT, gemini_cli::LAYOUT as GEMINI_LAYOUT};
use super::input::{EditedFile, Input};

/// The first one that recognizes an input is its sender. The others have copied the format of the last one.
const FORMATS: [&Format; 5] =
    [&gemini_cli::FORMAT, &cursor::FORMAT, &codex::FORMAT, &vs_code::FORMAT, &claude_code::FORMAT];

pub(super) struct Format {
    is_sender: fn(&Input) -> bool,
    editing_tools: &'static [&'static str],
    shells: &'static [&'static str],
    /// The tools that change no file of the project.
    other_tools: &'static [&'static str],
    /// The name that a tool has in `leasehold mcp`, if it comes from there.
    pub(super) own_tool: for<'a> fn(&'a str, &Value) -> Option<&'a str>,
    /// The files that a tool may change if it gets this path.
    pub(super) complete: fn(&Input, &str) -> Vec<EditedFile>,
    /// Whether every input without the id of a subagent comes from the main conversation.
    pub(super) identifies_subagents: bool,
    /// The output that replaces the arguments of the tool.
    pub(super) with_arguments: fn(Map<String, Value>) -> Value,
    /// The output that lets the tool run, and shows a text to the model.
    pub(super) with_context: Option<fn(&str) -> Value>,
    /// The output that replaces the exit code 1.
    pub(super) with_warning: Option<fn(&str) -> Value>,
    /// The output that goes with the exit code 2.
    pub(super) with_refusal: Option<fn(&str) -> Value>,
}

/// Where a coding agent looks for servers and hooks.
pub(super) struct Layout {
    pub(super) name: &'static str,
    pub(super) servers_file: &'static str,
    pub(super) hooks_file: &'static str,
    pub(super) event_before_tool: &'static str,
    /// Matches the tools that edit, and those of the server.
    pub(super) matcher: &'static str,
    /// Each with its `timeout`, if the default is too short.
    pub(super) events_at_end: &'static [(&'static str, Option<u64>)],
}

pub(super) enum ToolKind {
    Editing,
    Shell,
    Other,
}

pub(super) fn format_of(input: &Input) -> &'static Format {
    FORMATS.into_iter().find(|format| (format.is_sender)(input)).unwrap_or(&claude_code::FORMAT)
}

/// A name means the same in all coding agents that have it.
pub(super) fn kind_of(tool: &str) -> Option<ToolKind> {
    let is_in = |list: fn(&Format) -> &[&str]| FORMATS.iter().any(|format| list(format).contains(&tool));
    (is_in(|format| format.editing_tools).then_some(ToolKind::Editing))
        .or_else(|| is_in(|format| format.shells).then_some(ToolKind::Shell))
        .or_else(|| is_in(|format| format.other_tools).then_some(ToolKind::Other))
}

/// Each tool of the server with its arguments.
const OWN_TOOLS: [(&str, &[&str]); 6] = [
    ("claim", &["name", "names", "any_of", "purpose", "shared"]),
    ("wait", &["name", "names", "any_of", "purpose", "shared", "seconds"]),
    ("release", &["name", "names"]),
    ("hand_over", &["name", "to"]),
    ("holder", &["name"]),
    ("list", &["start"]),
];

/// For coding agents that put the name of the server before that of the tool.
fn tool_after_server<'a>(tool: &'a str, _: &Value) -> Option<&'a str> {
    let own = tool.strip_prefix("mcp__leasehold__").or_else(|| tool.strip_prefix("mcp_leasehold_"))?;
    OWN_TOOLS.iter().any(|(name, _)| *name == own).then_some(own)
}

fn specific_output(output: Value) -> Value {
    json!({ "hookSpecificOutput": output })
}

//! Gemini CLI. It sends no id of a subagent, and corrects the model's paths only after the hook has run.

use percent_encoding::percent_decode_str;
use serde_json::json;

use super::{Format, Layout, claude_code, specific_output};
use crate::commands::hook::input::{EditedFile, Input};

pub(super) const FORMAT: Format = Format {
    is_sender: |input| input.event() == Some(LAYOUT.event_before_tool),
    editing_tools: &["write_file", "replace"],
    shells: &["run_shell_command"],
    other_tools: &[
        "activate_skill",
        "ask_user",
        "complete_task",
        "enter_plan_mode",
        "exit_plan_mode",
        "get_internal_docs",
        "glob",
        "google_web_search",
        "grep_search",
        "invoke_agent",
        "list_directory",
        "list_mcp_resources",
        "read_file",
        "read_many_files",
        "read_mcp_resource",
        "search_file_content",
        "update_topic",
        "web_fetch",
        "write_todos",
    ],
    complete,
    identifies_subagents: false,
    with_arguments: |arguments| {
        specific_output(json!({ "hookEventName": "BeforeTool", "tool_input": arguments }))
    },
    with_context: None,
    ..claude_code::FORMAT
};

pub(in crate::commands::hook) const LAYOUT: Layout = Layout {
    name: "Gemini CLI",
    servers_file: ".gemini/settings.json",
    hooks_file: ".gemini/settings.json",
    event_before_tool: "BeforeTool",
    matcher: "^(write_file|replace|mcp_+leasehold_.*)$",
    events_at_end: &[("SessionEnd", None)],
};

/// The tools drop null characters and an `@` at the start, and decode `%20`. `replace` also searches for a missing file.
fn complete(input: &Input, path: &str) -> Vec<EditedFile> {
    let path = path.replace('\0', "");
    let first_part = path.split(['/', '\\']).next().unwrap_or_default();
    let path = match path.strip_prefix('@') {
        Some(rest) if !rest.is_empty() && !input.working_directory().join(first_part).exists() => {
            rest.trim_start_matches(['/', '\\'])
        }
        _ => &path,
    };
    let is_searched = input.tool_name.as_deref() == Some("replace");
    let decoded = percent_decode_str(path).decode_utf8().ok().filter(|decoded| decoded != path);
    let paths = std::iter::once(path).chain(decoded.as_deref());
    paths.map(|path| EditedFile { is_searched, ..EditedFile::at(path) }).collect()
}

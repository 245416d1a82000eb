//! Claude Code. The other formats name only their differences from this one.

use serde_json::json;

use super::{Format, Layout, specific_output, tool_after_server};
use crate::commands::hook::input::EditedFile;

pub(super) const FORMAT: Format = Format {
    is_sender: |_| true,
    editing_tools: &["Edit", "MultiEdit", "Write", "NotebookEdit"],
    shells: &["Bash", "PowerShell", "Monitor"],
    other_tools: &[
        "Agent",
        "AskUserQuestion",
        "EnterPlanMode",
        "ExitPlanMode",
        "Glob",
        "Grep",
        "LS",
        "LSP",
        "ListMcpResourcesTool",
        "NotebookRead",
        "Read",
        "ReadMcpResourceTool",
        "SendMessage",
        "Skill",
        "Task",
        "TaskCreate",
        "TaskGet",
        "TaskList",
        "TaskOutput",
        "TaskStop",
        "TaskUpdate",
        "TodoWrite",
        "ToolSearch",
        "WebFetch",
        "WebSearch",
    ],
    own_tool: tool_after_server,
    complete: |_, path| vec![EditedFile::at(path)],
    identifies_subagents: true,
    // New arguments need a decision. The server's tools change no file, so the user isn't asked.
    with_arguments: |arguments| {
        specific_output(
            json!({ "hookEventName": "PreToolUse", "permissionDecision": "allow", "updatedInput": arguments }),
        )
    },
    with_context: Some(|text| {
        specific_output(json!({ "hookEventName": "PreToolUse", "additionalContext": text }))
    }),
    with_warning: None,
    with_refusal: None,
};

pub(in crate::commands::hook) const LAYOUT: Layout = Layout {
    name: "Claude Code",
    servers_file: ".mcp.json",
    hooks_file: ".claude/settings.json",
    event_before_tool: "PreToolUse",
    // Cursor reads this file, too. `Delete` and `MCP:…` are its names.
    matcher: "^(Edit|MultiEdit|Write|NotebookEdit|Delete|mcp__leasehold__.*|MCP:(claim|wait|release|hand_over|holder|list))$",
    // In seconds. The default for `SessionEnd` is 1.5 s, and the hook waits longer for the server and the cluster.
    events_at_end: &[("SubagentStop", None), ("SessionEnd", Some(30))],
};

//! The chat of VS Code. It can read the settings of Claude Code, but ignores their matcher: the hook runs before every tool.

use serde_json::json;

use super::{Format, claude_code};

const EDITING_TOOLS: &[&str] = &[
    "create_file",
    "edit_files",
    "edit_notebook_file",
    "insert_edit_into_file",
    "multi_replace_string_in_file",
    "replace_string_in_file",
];
const SHELLS: &[&str] = &["create_and_run_task", "run_in_terminal", "run_notebook_cell", "run_task"];
const OTHER_TOOLS: &[&str] = &[
    "await_terminal",
    "copilot_getNotebookSummary",
    "create_directory",
    "execution_subagent",
    "fetch_webpage",
    "file_search",
    "get_changed_files",
    "get_errors",
    "get_project_setup_info",
    "get_search_view_results",
    "get_task_output",
    "get_terminal_output",
    "get_vscode_api",
    "github_repo",
    "kill_terminal",
    "list_dir",
    "manage_todo_list",
    "memory",
    "read_notebook_cell_output",
    "read_project_structure",
    "resolve_memory_file_uri",
    "runSubagent",
    "runTests",
    "search_subagent",
    "search_workspace_symbols",
    "semantic_search",
    "switch_agent",
    "terminal_last_command",
    "terminal_selection",
    "test_failure",
    "test_search",
    "tool_search",
    "vscode_askQuestions",
];

pub(super) const FORMAT: Format = Format {
    is_sender: |input| {
        let has_tool = |tools: &&[&str]| input.tool_name.as_deref().is_some_and(|tool| tools.contains(&tool));
        input.timestamp.is_some() || [EDITING_TOOLS, SHELLS, OTHER_TOOLS].iter().any(has_tool)
    },
    editing_tools: EDITING_TOOLS,
    shells: SHELLS,
    other_tools: OTHER_TOOLS,
    identifies_subagents: false,
    // The command that release 0.1.1 has installed turns the exit code 1 into a refusal.
    with_warning: Some(|text| json!({ "systemMessage": format!("leasehold: {text}") })),
    ..claude_code::FORMAT
};

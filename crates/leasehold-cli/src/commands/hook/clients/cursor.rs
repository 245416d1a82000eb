//! Cursor. All chats of a window share one server, and the name of a tool doesn't say from which server it comes.

use serde_json::{Value, json};

use super::{Format, OWN_TOOLS, tool_after_server};
use crate::commands::hook::input::{EditedFile, Input};

pub(super) const FORMAT: Format = Format {
    is_sender: |input| input.conversation_id.is_some() || input.event() == Some("preToolUse"),
    editing_tools: &["Delete"],
    shells: &["Shell"],
    other_tools: &[],
    own_tool: |tool, arguments| tool_after_server(tool, arguments).or_else(|| own_tool(tool, arguments)),
    complete,
    identifies_subagents: false,
    with_arguments: |arguments| json!({ "permission": "allow", "updated_input": arguments }),
    with_context: None,
    with_warning: None,
    with_refusal: Some(|text| json!({ "permission": "deny", "user_message": text, "agent_message": text })),
};

/// Another server may have a tool of the same name, so the arguments must fit, too.
fn own_tool<'a>(tool: &'a str, arguments: &Value) -> Option<&'a str> {
    let tool = tool.strip_prefix("MCP:")?;
    let (_, known) = OWN_TOOLS.iter().find(|(name, _)| *name == tool)?;
    let has = |key: &str| known.contains(&key) && arguments.get(key).is_some();
    let mut keys = arguments.as_object().into_iter().flat_map(|arguments| arguments.keys());
    let has_name = tool == "list" || ["name", "names", "any_of"].into_iter().any(has);
    (has_name && (has("purpose") || keys.all(|key| key == "caller" || has(key)))).then_some(tool)
}

/// A relative path may count from any root of the workspace.
fn complete(input: &Input, path: &str) -> Vec<EditedFile> {
    let is_missing = !input.working_directory().join(path).exists();
    let roots = input.workspace_roots.iter().filter(|root| is_missing && root.join(path).exists());
    let others = roots.map(|root| EditedFile { folder: root.clone(), ..EditedFile::at(path) });
    std::iter::once(EditedFile::at(path)).chain(others).collect()
}

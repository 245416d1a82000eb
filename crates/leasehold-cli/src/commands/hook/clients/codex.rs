//! Codex. It edits with patches: through a tool, or through its shell, which it calls `Bash`. `patch.rs` reads both.

use super::{Format, claude_code};

pub(super) const FORMAT: Format = Format {
    is_sender: |input| input.turn_id.is_some(),
    editing_tools: &["apply_patch"],
    shells: &["shell", "shell_command", "exec_command", "write_stdin"],
    other_tools: &["spawn_agent", "update_plan", "view_image", "web_search"],
    // Only its later releases do.
    identifies_subagents: false,
    ..claude_code::FORMAT
};

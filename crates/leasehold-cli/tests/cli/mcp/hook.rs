//! `hook`, with the input that coding agents document.

use std::{
    fs,
    io::Write as _,
    path::Path,
    process::{Command, Stdio},
};

use serde_json::{Value, json};

use super::{LONG, Project, Server, create_checkout};
use crate::harness::{Output, command, free_addresses, program_path, wait_for};

/// Runs a hook with this input.
pub(super) fn run(command: &mut Command, input: &impl ToString) -> Output {
    command.env_remove("CLAUDE_PROJECT_DIR").env_remove("GEMINI_PROJECT_DIR");
    let mut hook =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // A hook that can't start reads nothing.
    let _ = hook.stdin.take().unwrap().write_all(input.to_string().as_bytes());
    let output = hook.wait_with_output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    Output {
        code: output.status.code().unwrap(),
        signal: None,
        stdout: text(output.stdout),
        stderr: text(output.stderr),
    }
}

/// The input of Claude Code before a tool.
pub(super) fn before_tool(root: &Path, session: &str, tool: &str, input: Value) -> Value {
    json!({
        "session_id": session,
        "prompt_id": "550e8400-e29b-41d4-a716-446655440000",
        "transcript_path": "/home/user/.claude/projects/p/transcript.jsonl",
        "cwd": root,
        "permission_mode": "default",
        "hook_event_name": "PreToolUse",
        "tool_name": tool,
        "tool_input": input,
        "tool_use_id": "toolu_01",
    })
}

impl Project {
    pub(super) fn hook(&self, input: &impl ToString) -> Output {
        run(&mut self.command(&["hook"]), input)
    }

    pub(super) fn edit(&self, session: &str, file: &str) -> Value {
        let input = json!({ "file_path": self.root.join(file), "old_string": "a", "new_string": "b", "replace_all": false });
        before_tool(&self.root, session, "Edit", input)
    }

    /// The arguments of a tool of the server, after the hook has seen them.
    fn arguments(&self, mut input: Value, tool: &str, arguments: Value) -> Value {
        input["tool_name"] = format!("mcp__leasehold__{tool}").into();
        input["tool_input"] = arguments;
        let output: Value = self.hook(&input).stdout.parse().unwrap();
        assert_eq!(output["hookSpecificOutput"]["permissionDecision"], "allow");
        output["hookSpecificOutput"]["updatedInput"].clone()
    }
}

#[test]
fn edit_of_a_claimed_file_is_refused_for_every_coding_agent() {
    let project = Project::new();
    let mut ada = project.server("ada");
    ada.call("claim", json!({ "names": ["src/", "README.md"], "purpose": "rename" })).succeeds("are yours");
    let root = &project.root;
    let inputs = |file: &str| {
        let path = root.join(file);
        let patch = format!(
            "*** Begin Patch\n*** Update File: free.py\n*** Move to: ../{file}\n@@\n-a\n+b\n*** End Patch\n"
        );
        [
            project.edit("s", file),
            before_tool(root, "s", "Write", json!({ "file_path": path, "content": "" })),
            before_tool(root, "s", "NotebookEdit", json!({ "notebook_path": path, "new_source": "" })),
            // Codex, in a subfolder.
            before_tool(&root.join("docs"), "s", "apply_patch", json!({ "command": patch })),
            // Gemini CLI.
            json!({ "session_id": "s", "cwd": root, "hook_event_name": "BeforeTool", "timestamp": "2026-01-01T00:00:00Z",
                "tool_name": "replace", "tool_input": { "file_path": file } }),
            // Cursor.
            json!({ "conversation_id": "s", "workspace_roots": [root], "hook_event_name": "preToolUse",
                "tool_name": "Write", "tool_input": { "file_path": path } }),
        ]
    };
    for input in [inputs("src/new/[id].py"), inputs("readme.MD")].concat() {
        project.hook(&input).assert(2, &["the edit is refused", r#"claimed by ada for "rename""#]);
    }
    for input in inputs("docs/guide.md").into_iter().chain([project.edit("s", "../outside.py")]) {
        let output = project.hook(&input);
        assert_eq!((output.code, &*output.stdout, &*output.stderr), (0, "", ""), "{input}");
    }
    project
        .hook(&before_tool(root, "s", "Read", json!({ "file_path": root.join("src/a.py") })))
        .assert(0, &[]);
    run(&mut project.command(&["hook", "--as", "ada"]), &project.edit("s", "src/a.py")).assert(0, &[]);
    run(&mut project.command(&["hook", "--as", "bob"]), &project.edit("s", "src/a.py")).assert(2, &["ada"]);
}

#[test]
fn sessions_and_subagents_of_one_server_edit_only_their_own_claims() {
    let project = Project::new();
    let mut server = project.server("ada");
    let (main, other) = (project.edit("one", "src/a.py"), project.edit("two", "src/a.py"));
    let mut subagent = main.clone();
    subagent["agent_id"] = "def456".into();
    let claim = |input: &Value, name: &str| {
        project.arguments(input.clone(), "claim", json!({ "name": name, "caller": "new" }))
    };
    server.call("claim", claim(&subagent, "src/a.py")).succeeds("is yours");
    server.call("claim", claim(&main, "README.md")).succeeds("is yours");
    project.hook(&subagent).assert(0, &[]);
    project.hook(&main).assert(2, &[r#"(caller "session:one/def456")"#]);
    project.hook(&other).assert(2, &["is claimed"]);
    project.hook(&project.edit("one", "README.md")).assert(0, &[]);
    project.hook(&project.edit("two", "README.md")).assert(2, &[r#"(caller "session:one")"#]);

    let waiting = server.begin(
        "wait",
        project.arguments(other.clone(), "wait", json!({ "name": "src/a.py", "seconds": LONG })),
    );
    project.agent.wait_for_waiters("src/a.py", 1);
    let output = project.hook(&subagent);
    assert!(output.code == 0 && output.stdout.contains("waits for your claim"), "{output:?}");

    project
        .hook(&json!({ "session_id": "one", "agent_id": "def456", "hook_event_name": "SubagentStop" }))
        .assert(0, &[]);
    server.finish(waiting).succeeds("is yours");
    assert_eq!(project.agent.json(&["holder", "README.md"])["revoked"], false);
    project
        .hook(&json!({ "session_id": "one", "hook_event_name": "SessionEnd", "reason": "clear" }))
        .assert(0, &[]);
    project.wait_until_free("README.md");
    project.hook(&other).assert(0, &[]);
}

#[test]
fn shared_claims_in_a_server_that_the_hook_can_not_reach_are_revoked_or_named() {
    let project = Project::new();
    // The hook finds only the servers of its own checkout. Without a renewal, this one must watch for revocations.
    let elsewhere = project.agent.path("elsewhere");
    create_checkout(&elsewhere);
    let mut ada =
        Server::start(project.command(&["mcp", "--as", "ada", "--ttl", "1h"]).current_dir(elsewhere));
    let mut bob = project.server("bob");
    for names in [json!(["README.md"]), json!(["docs/"]), json!(["src/a.py", "src/b.py"])] {
        ada.call("claim", json!({ "names": names, "shared": true, "caller": "session:one/sub" }))
            .succeeds("to read");
    }
    let shared = json!(["README.md", "docs/guide.md", "src/a.py"]);
    bob.call("claim", json!({ "names": shared, "shared": true })).succeeds("to read");

    let stop = json!({ "session_id": "one", "agent_id": "sub", "hook_event_name": "SubagentStop" });
    let output = project.hook(&stop);
    let advice = r#"`release` for "README.md" with `caller` set to "session:one/sub""#;
    assert!(output.code == 1 && output.stderr.trim_end().ends_with(advice), "{output:?}");
    project.wait_until_free("src/b.py");
    project.wait_until_free("docs/other.md");
    let release = json!({ "name": "README.md", "caller": "session:one/sub" });
    ada.call("release", project.arguments(project.edit("one", "README.md"), "release", release))
        .succeeds("is released");
    project.hook(&stop).assert(0, &[]);
    assert_eq!(project.agent.json(&["holder", "README.md"])["revoked"], false);
    bob.call("release", json!({ "names": shared })).succeeds("are released");
}

#[test]
fn claim_without_a_caller_belongs_to_the_process_that_started_its_server() {
    // The coding agent: it starts a server, and runs the hook when its input is there.
    const AGENT: &str = r#"exec 3<&0; "$0" mcp <&3 &
        while [ ! -e ../input ] && kill -0 $!; do sleep 0.05; done
        "$0" hook <../input >&2; echo $? >../code; wait"#;
    let project = Project::new();
    let mut agent = command("sh");
    agent.args(["-c", AGENT, program_path()]).current_dir(&project.root);
    let mut server = Server::start(
        agent.env("LEASEHOLD_CONNECT", &project.agent.address).env_remove("CLAUDE_PROJECT_DIR"),
    );
    server.on("claim", "src/a.py").succeeds("is yours");
    let edit = project.edit("s", "src/a.py");
    project.hook(&edit).assert(2, &["is claimed"]);
    fs::write(project.agent.path("draft"), edit.to_string()).unwrap();
    fs::rename(project.agent.path("draft"), project.agent.path("input")).unwrap();
    let code = wait_for("the hook", || {
        fs::read_to_string(project.agent.path("code")).ok().filter(|code| !code.is_empty())
    });
    assert_eq!(code, "0\n");
}

#[test]
fn nothing_passes_silently_if_it_can_not_be_checked() {
    let project = Project::new();
    let before = |tool: &str, input: Value| before_tool(&project.root, "s", tool, input).to_string();
    let after = json!({ "hook_event_name": "PostToolUse", "tool_name": "Edit" }).to_string();
    for input in ["", "not JSON", "[]", "{}", &after, &before("Edit", json!({ "file_path": 7 }))] {
        project.hook(&input).assert(2, &["can't use the hook's input"]);
    }
    project.hook(&before("Bash", json!({ "command": "npm test" }))).assert(1, &["no claim was checked"]);
    let [unused] = free_addresses();
    let without_cluster = |input: &Value| run(&mut project.command(&["hook", "--connect", &unused]), input);
    without_cluster(&project.edit("s", "src/a.py")).assert(2, &["can't be checked", "tell the user"]);
    without_cluster(&json!({ "session_id": "s", "hook_event_name": "SessionEnd" }))
        .assert(1, &["can't free"]);
}

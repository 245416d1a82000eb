//! What only one coding agent does.

use std::fs;

use serde_json::{Value, json};

use super::{
    Project, Server, create_checkout,
    hook::{before_tool, run},
};

impl Project {
    /// A project in which another agent has claimed `src/a.py`.
    fn with_claim() -> (Self, Server) {
        let project = Self::new();
        let mut ada = project.server("ada");
        ada.on("claim", "src/a.py").succeeds("is yours");
        (project, ada)
    }

    fn input(&self, keys: Value, tool: &str, arguments: Value) -> Value {
        let mut input = json!({ "cwd": self.root, "hook_event_name": "PreToolUse", "tool_name": tool, "tool_input": arguments });
        input.as_object_mut().unwrap().extend(keys.as_object().unwrap().clone());
        input
    }

    fn gemini(&self, tool: &str, arguments: Value) -> Value {
        self.input(
            json!({ "session_id": "g", "hook_event_name": "BeforeTool", "timestamp": "now" }),
            tool,
            arguments,
        )
    }

    fn cursor(&self, chat: &str, tool: &str, arguments: Value) -> Value {
        let keys = json!({ "conversation_id": chat, "hook_event_name": "preToolUse", "workspace_roots": [self.root] });
        self.input(keys, tool, arguments)
    }

    fn output(&self, input: &Value) -> Value {
        let output = self.hook(input);
        output.assert(0, &[]);
        output.stdout.parse().unwrap()
    }

    #[track_caller]
    fn assert_silent(&self, input: &Value) {
        let output = self.hook(input);
        assert_eq!((output.code, &*output.stdout, &*output.stderr), (0, "", ""), "{input}");
    }
}

#[test]
fn subagents_of_gemini_are_told_apart_by_the_callers_that_they_pass() {
    let project = Project::new();
    let mut server = project.server("ada");
    let mut call = |tool: &str, arguments: Value| {
        let output = project.output(&project.gemini(&format!("mcp_leasehold_{tool}"), arguments));
        server.call(tool, output["hookSpecificOutput"]["tool_input"].clone())
    };
    let file = |caller: &str| json!({ "name": "src/a.py", "caller": caller });
    let answer = call("claim", file("new")).succeeds("Your `caller` is");
    let first = answer.rsplit('"').nth(1).unwrap();
    for other in ["new", "second", ""] {
        call("claim", file(other)).fails("is claimed");
    }
    call("claim", file(first)).succeeds("Go on.");
    project.assert_silent(&project.gemini("replace", json!({ "file_path": "src/a.py" })));
    project.hook(&project.edit("other", "src/a.py")).assert(2, &["is claimed"]);
    call("release", file(first)).succeeds("is released");

    let long = |start: &str| format!("{start} {}", "x".repeat(99));
    call("claim", file(&long("a"))).succeeds("is yours");
    call("claim", file(&long("b"))).fails("is claimed");
    call("claim", json!({ "name": "task", "purpose": "one" })).succeeds("is yours");
    call("claim", json!({ "name": "task", "purpose": "two" })).succeeds("such as a subagent, leave it alone");
}

#[test]
fn paths_are_completed_as_gemini_does_after_the_hook() {
    let (project, _ada) = Project::with_claim();
    let edit = |tool: &str, path: &str| project.gemini(tool, json!({ "file_path": path }));
    for path in ["a.py", "./a.py", "@a.py", "@src/a.py", "@/src/a.py", "src/%61.py", "src/a\0.py"] {
        project.hook(&edit("replace", path)).assert(2, &[r#""src/a.py" is claimed by ada"#]);
    }
    project.hook(&edit("write_file", "@src/a.py")).assert(2, &["is claimed"]);
    project.assert_silent(&edit("write_file", "a.py"));
    project.assert_silent(&edit("replace", "b.py"));
    fs::write(project.root.join("a.py"), "").unwrap();
    fs::create_dir(project.root.join("@src")).unwrap();
    project.assert_silent(&edit("replace", "a.py"));
    project.assert_silent(&edit("write_file", "@src/a.py"));
}

#[test]
fn patch_in_the_shell_of_codex_is_refused_or_gets_a_warning() {
    let (project, _ada) = Project::with_claim();
    let patch = |path: &str| format!("*** Begin Patch\n*** Update File: {path}\n@@\n+x\n*** End Patch");
    let script =
        |start: &str, path: &str| json!(format!("{start}apply_patch <<'EOF'\n{}\nEOF\n", patch(path)));
    let shell = |command: Value| {
        project.input(json!({ "session_id": "c", "turn_id": "t" }), "Bash", json!({ "command": command }))
    };
    // The tool's folder isn't in the input, and only one file can be meant.
    for command in
        [script("", "a.py"), script("cd \"$DIR\" && ", "a.py"), json!(["apply_patch", patch("src/a.py")])]
    {
        project.hook(&shell(command)).assert(2, &[r#""src/a.py" is claimed"#]);
    }
    fs::write(project.root.join("a.py"), "").unwrap();
    fs::write(project.root.join("docs/a.py"), "").unwrap();
    let second = format!(
        "{}{}",
        script("cd docs; ", "a.py").as_str().unwrap(),
        script("cd ../src; ", "a.py").as_str().unwrap()
    );
    let nested = format!("bash -lc \"{}\"", script("cd src && ", "a.py").as_str().unwrap());
    for command in [
        script("cd src && ", "a.py"),
        script("(cd -- 'docs'&&pushd ../src\n", "a.py"),
        json!(second),
        json!(nested),
    ] {
        project.hook(&shell(command)).assert(2, &[r#""src/a.py" is claimed"#]);
    }
    let free = project.root.join("src/b.py");
    let free = free.to_str().unwrap();
    for command in [script("", "a.py"), script("cd docs && ", "a.py"), script("rm x; ", free)] {
        project.hook(&shell(command)).assert(1, &["not all claims were checked"]);
    }
    project.hook(&shell(json!(format!("echo '{}'", patch("src/a.py"))))).assert(1, &["no claim was checked"]);
    project.assert_silent(&shell(script("", free)));
}

#[test]
fn chats_of_cursor_are_told_apart_and_tools_of_other_servers_stay_as_they_are() {
    let project = Project::new();
    let mut server = project.server("ada");
    let claim = json!({ "name": "src/a.py", "purpose": "work" });
    let as_text = json!({ "name": "src/b.py", "purpose": "work", "caller": "new" }).to_string();
    for (file, arguments) in [("src/a.py", claim), ("src/b.py", as_text.into())] {
        let output = project.output(&project.cursor("one", "MCP:claim", arguments));
        server.call("claim", output["updated_input"].clone()).succeeds("is yours");
        let write = |chat| project.cursor(chat, "Write", json!({ "file_path": project.root.join(file) }));
        project.assert_silent(&write("one"));
        let refusal = project.hook(&write("two"));
        refusal.assert(2, &["is claimed"]);
        assert!(
            refusal.stdout.parse::<Value>().unwrap()["agent_message"]
                .as_str()
                .unwrap()
                .contains("is claimed")
        );
    }
    for (tool, arguments) in
        [("MCP:list", json!({ "path": "src/a.py" })), ("MCP:wait", json!({ "seconds": 1 }))]
    {
        let output = project.hook(&project.cursor("two", tool, arguments));
        assert_eq!((output.code, &*output.stdout), (1, ""));
    }
    project.assert_silent(&json!({ "conversation_id": "one", "hook_event_name": "subagentStop" }));
    assert_eq!(project.agent.json(&["holder", "src/a.py"])["held"], true);
    project.assert_silent(&json!({ "conversation_id": "one", "hook_event_name": "sessionEnd" }));
    assert_eq!(project.agent.json(&["holder", "src/b.py"])["held"], false);
}

#[test]
fn same_path_in_two_roots_of_a_workspace_is_two_claims() {
    let project = Project::new();
    let [shop, blog, notes] = ["shop", "blog", "notes"].map(|name| project.agent.path(name));
    [&shop, &blog, &notes].into_iter().for_each(|root| create_checkout(root));
    let settings = json!({ "mcpServers": { "leasehold": { "args": ["mcp", "--prefix", "blog/"] } } });
    fs::write(blog.join(".mcp.json"), settings.to_string()).unwrap();
    let _servers =
        [(&shop, "shop/", "src/a.py"), (&blog, "blog/", "src/b.py")].map(|(root, prefix, file)| {
            let mut server = Server::start(project.command(&["mcp", "--prefix", prefix]).current_dir(root));
            server.on("claim", file).succeeds("is yours");
            server
        });
    for roots in [json!([notes, blog, shop]), json!([shop.join("docs"), notes])] {
        let codes = [&shop, &blog, &notes].map(|root| {
            ["src/a.py", "src/b.py"].map(|file| {
                let input = json!({ "conversation_id": "c", "workspace_roots": roots, "hook_event_name": "preToolUse",
                    "tool_name": "Write", "tool_input": { "file_path": root.join(file) } });
                run(&mut project.command(&["hook", "--prefix", "shop/"]), &input).code
            })
        });
        assert_eq!(codes, [[2, 0], [0, 2], [0, 0]], "{roots}");
    }
}

#[test]
fn vs_code_is_refused_only_its_edits_of_claimed_files() {
    let (project, _ada) = Project::with_claim();
    let before = |tool: &str, arguments: Value| {
        project.input(json!({ "session_id": "v", "timestamp": "now" }), tool, arguments)
    };
    let edits = |file: &str| {
        let path = project.root.join(file);
        let patch = format!("*** Begin Patch\n*** Update File: {}\n*** End Patch", path.display());
        [
            before("replace_string_in_file", json!({ "filePath": path })),
            before("create_file", json!({ "filePath": format!("file://{}", path.display()) })),
            before(
                "multi_replace_string_in_file",
                json!({ "replacements": [{ "filePath": "README.md" }, { "filePath": path }] }),
            ),
            before("apply_patch", json!({ "input": patch })),
            before("editFiles", json!({ "files": [file] })),
        ]
    };
    edits("src/a.py").iter().for_each(|input| project.hook(input).assert(2, &["is claimed"]));
    edits("src/b.py").iter().for_each(|input| project.assert_silent(input));
    project.assert_silent(&before("read_file", json!({ "filePath": project.root.join("src/a.py") })));
    project.assert_silent(&before("list_dir", json!({ "path": project.root })));
    project.assert_silent(&before("file_search", json!({ "query": "*.py" })));
    for tool in ["run_in_terminal", "tool_of_an_extension"] {
        let output = project.output(&before(tool, json!({ "command": "npm test" })));
        assert!(output["systemMessage"].as_str().unwrap().contains("no claim was checked"), "{output}");
    }
}

#[test]
fn unknown_tool_is_refused_only_if_it_seems_to_edit_a_claimed_file() {
    let (project, _ada) = Project::with_claim();
    let before = |tool: &str, path: &str| before_tool(&project.root, "s", tool, json!({ "path": path }));
    for tool in ["mcp__files__write_file", "mcp__files__moveFile", "search_replace"] {
        project.hook(&before(tool, "src/a.py")).assert(2, &["is claimed"]);
        project.hook(&before(tool, ".")).assert(1, &["not all claims were checked"]);
    }
    for tool in ["mcp__editor__read_file", "mcp__git__get_patch", "mcp__forge__create_comment", "lint"] {
        project.hook(&before(tool, "src/a.py")).assert(1, &["no claim was checked"]);
    }
    for event in ["Stop", "SubagentStop", "UserPromptSubmit", "beforeReadFile"] {
        project.hook(&json!({ "session_id": "s", "hook_event_name": event })).assert(1, &["no claim"]);
    }
}

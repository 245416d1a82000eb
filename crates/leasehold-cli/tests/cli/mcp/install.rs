//! `hook --install`.

use std::{fs, os::unix::fs::PermissionsExt as _, path::PathBuf, process::Command};

use serde_json::{Value, json};
use tempfile::TempDir;

use super::{
    Project, Server, create_checkout,
    hook::{before_tool, run},
};
use crate::harness::{Output, command, leasehold, program_path};

/// A checkout, and a directory for `--local`.
struct Laptop(TempDir);

impl Laptop {
    fn new() -> Self {
        let laptop = Self(tempfile::tempdir().unwrap());
        create_checkout(&laptop.root());
        laptop
    }

    fn root(&self) -> PathBuf {
        self.0.path().join("Ada's project")
    }

    fn prepare<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        command.current_dir(self.root().join("src")).env("LEASEHOLD_LOCAL_DIR", self.0.path().join("local"))
    }

    fn install(&self, flags: &[&str]) -> Output {
        run(self.prepare(leasehold(&["hook", "--install"]).args(flags)), &"")
    }

    fn text(&self, file: &str) -> String {
        fs::read_to_string(self.root().join(file)).unwrap()
    }

    fn json(&self, file: &str) -> Value {
        self.text(file).parse().unwrap()
    }
}

#[test]
fn one_command_sets_up_two_agents() {
    let laptop = Laptop::new();
    laptop.install(&["--local"]).assert(0, &[]);
    let server = &laptop.json(".mcp.json")["mcpServers"]["leasehold"];
    let prefix = server["args"][3].as_str().unwrap();
    assert!(prefix.starts_with("Ada's project-"), "{prefix}");
    assert_eq!(server["args"], json!(["mcp", "--local", "--prefix", prefix]));
    let start = || {
        let args = server["args"].as_array().unwrap().iter().map(|arg| arg.as_str().unwrap());
        Server::start(laptop.prepare(command(server["command"].as_str().unwrap()).args(args)))
    };
    let (mut first, mut second) = (start(), start());
    let settings = laptop.json(".claude/settings.json");
    let hook = |session: &str, tool: &str, input: Value| {
        let script = settings["hooks"]["PreToolUse"][0]["hooks"][0]["command"].as_str().unwrap();
        run(
            laptop.prepare(command("sh").args(["-c", script])),
            &before_tool(&laptop.root(), session, tool, input),
        )
    };

    let output: Value =
        hook("one", "mcp__leasehold__claim", json!({ "name": "src/a.py" })).stdout.parse().unwrap();
    first.call("claim", output["hookSpecificOutput"]["updatedInput"].clone()).succeeds("is yours");
    second.on("claim", "src/").fails("is claimed");
    let edit = json!({ "file_path": laptop.root().join("src/a.py") });
    hook("one", "Edit", edit.clone()).assert(0, &[]);
    hook("two", "Edit", edit).assert(2, &["is claimed"]);
    hook("two", "Bash", json!({ "command": "ls" })).assert(1, &["no claim was checked"]);
    let script = settings["hooks"]["PreToolUse"][0]["hooks"][0]["command"].as_str().unwrap();
    let without_program =
        script.replacen("leasehold hook", "missing hook", 1).replacen("leasehold' hook", "missing' hook", 1);
    run(command("sh").args(["-c", &without_program]), &"").assert(2, &["missing"]);
    // Without claims, the agent of the local cluster ends by itself.
    for mut server in [first, second] {
        drop(server.process.stdin.take());
        assert!(server.process.wait().unwrap().success());
    }
}

#[test]
fn existing_settings_stay_as_they_are() {
    const SERVERS: &str = r#"{"mcpServers": {"leasehold": {"command": "leasehold", "args": ["mcp", "--local", "--prefix", "old/"]}}}"#;
    const START: &str = r#"{ "z": 1.50, "hooks": { "PreToolUse": [ {"matcher": "Bash", "hooks": []}"#;
    let laptop = Laptop::new();
    let (servers, settings) = (laptop.root().join(".mcp.json"), laptop.root().join(".claude/settings.json"));
    fs::create_dir(laptop.root().join(".claude")).unwrap();
    for broken in ["{ // a comment\n}", "[]", r#"{"hooks": {"PreToolUse": {}}}"#] {
        fs::write(&settings, broken).unwrap();
        laptop.install(&["--local"]).assert(1, &["nothing was changed"]);
        assert!(!servers.exists() && laptop.text(".claude/settings.json") == broken);
    }

    fs::write(&servers, SERVERS).unwrap();
    fs::write(&settings, format!("{START} ] }}, \"a\": 2 }}")).unwrap();
    fs::set_permissions(&settings, fs::Permissions::from_mode(0o600)).unwrap();
    laptop.install(&["--local"]).assert(0, &[]);
    let text = laptop.text(".claude/settings.json");
    assert!(
        text.starts_with(START) && text.ends_with(", \"a\": 2 }") && text.contains("--prefix old/"),
        "{text}"
    );
    assert_eq!(laptop.json(".claude/settings.json")["hooks"]["PreToolUse"].as_array().unwrap().len(), 2);
    assert_eq!(fs::metadata(&settings).unwrap().permissions().mode() & 0o777, 0o600);

    laptop.install(&["--local"]).assert(0, &[]);
    laptop.install(&["--local", "--prefix", "new/"]).assert(1, &["other flags"]);
    laptop.install(&[]).assert(2, &["--local"]);
    assert_eq!((laptop.text(".mcp.json"), laptop.text(".claude/settings.json")), (SERVERS.to_owned(), text));
}

#[test]
fn hook_with_other_quotes_is_the_same_hook() {
    let laptop = Laptop::new();
    let flags = ["--local", "--prefix", "a,b/"];
    laptop.install(&flags).assert(0, &[]);

    let installed = laptop.text(".claude/settings.json");
    let without_quotes = installed.replace("'a,b/'", "a,b/");
    assert_ne!(installed, without_quotes);
    fs::write(laptop.root().join(".claude/settings.json"), &without_quotes).unwrap();
    laptop.install(&flags).assert(0, &[]);
    assert_eq!(laptop.text(".claude/settings.json"), without_quotes);
}

#[test]
fn installed_hooks_keep_their_prefix_and_their_program() {
    let laptop = Laptop::new();
    laptop.install(&["--local", "--prefix", "app/"]).assert(0, &[]);
    let new = laptop.json(".claude/settings.json");
    assert_eq!(new["hooks"]["SessionEnd"][0]["hooks"][0]["timeout"], 30);
    let mut old = new.clone();
    old["hooks"].as_object_mut().unwrap().remove("SessionEnd").unwrap();
    fs::write(laptop.root().join(".claude/settings.json"), format!("{old:#}")).unwrap();
    laptop.install(&["--local"]).assert(0, &[]);
    assert_eq!(laptop.json(".claude/settings.json"), new);

    let moved = |text: String| text.replace(program_path(), "/opt/leasehold");
    fs::write(laptop.root().join(".claude/settings.json"), moved(new.to_string())).unwrap();
    fs::write(laptop.root().join(".mcp.json"), moved(laptop.text(".mcp.json"))).unwrap();
    assert!(laptop.install(&["--local"]).stdout.contains(r#"using the program "/opt/leasehold""#));
    assert_eq!(laptop.json(".claude/settings.json").to_string(), moved(new.to_string()));

    // A server's command may be a launcher such as `uvx`, so a missing hook gets the running program.
    fs::write(laptop.root().join(".claude/settings.json"), moved(old.to_string())).unwrap();
    laptop.install(&["--local"]).assert(0, &[]);
    assert_eq!(laptop.json(".claude/settings.json")["hooks"]["SessionEnd"], new["hooks"]["SessionEnd"]);
}

#[test]
fn subfolder_gets_the_hook_and_stays_a_part_of_the_project() {
    for (agent, file) in [("claude", ".claude/settings.json"), ("gemini", ".gemini/settings.json")] {
        let project = Project::new();
        fs::remove_dir(project.root.join(".git")).unwrap();
        let install = |folder: &str| {
            let mut command = project.command(&["hook", "--install", agent, "--prefix", "app/"]);
            run(command.current_dir(project.root.join(folder)), &"")
        };
        let start = || {
            Server::start(project.command(&["mcp", "--prefix", "app/"]).current_dir(project.root.join("src")))
        };
        assert!(install("").stdout.contains("has no hook in a subfolder"));
        let mut early = start();
        early.on("claim", "b.py").succeeds("no hook may check your edits");
        assert!(!early.on("holder", "b.py").text.contains("hook"));

        install("src").assert(0, &[]);
        let mut ada = start();
        assert!(!ada.on("claim", "a.py").succeeds(r#""src/a.py" is yours"#).contains("hook"));
        let folder = project.root.join("src");
        let settings: Value = fs::read_to_string(folder.join(file)).unwrap().parse().unwrap();
        let event = if agent == "claude" { "PreToolUse" } else { "BeforeTool" };
        let script = settings["hooks"][event][0]["hooks"][0]["command"].as_str().unwrap();
        let edit = before_tool(&folder, "s", "Edit", json!({ "file_path": "a.py" }));
        run(command("sh").args(["-c", script]).current_dir(&folder), &edit)
            .assert(2, &[r#""src/a.py" is claimed"#]);
    }
}

#[test]
fn gemini_gets_its_server_and_hook_in_one_file() {
    let laptop = Laptop::new();
    laptop.install(&["gemini", "--local"]).assert(0, &[]);
    let settings = laptop.json(".gemini/settings.json");
    assert_eq!(settings["mcpServers"]["leasehold"]["args"][0], "mcp");
    let script = settings["hooks"]["BeforeTool"][0]["hooks"][0]["command"].as_str().unwrap();
    let input = json!({ "session_id": "s", "hook_event_name": "BeforeTool", "tool_name": "mcp_leasehold_list", "tool_input": {} });
    let output: Value =
        run(laptop.prepare(command("sh").args(["-c", script])), &input).stdout.parse().unwrap();
    assert_eq!(output["hookSpecificOutput"]["tool_input"], json!({ "caller": "session:s" }));
}

#[test]
fn gemini_needs_the_secret_in_a_file() {
    let secret = run(&mut leasehold(&["secret"]), &"").stdout;
    let [address] = crate::harness::free_addresses();
    let install = |laptop: &Laptop, flags: &[&str]| {
        let mut install = leasehold(&["hook", "--install"]);
        run(laptop.prepare(install.args(flags).env("LEASEHOLD_SECRET", &secret)), &"")
    };

    let laptop = Laptop::new();
    install(&laptop, &["gemini", "--connect", &address]).assert(2, &["LEASEHOLD_SECRET", "--secret-file"]);
    assert!(!laptop.root().join(".gemini").exists());

    fs::write(laptop.0.path().join("secret"), &secret).unwrap();
    install(&laptop, &["gemini", "--connect", &address, "--secret-file", "../../secret"]).assert(0, &[]);
    install(&Laptop::new(), &["gemini", "--local"]).assert(0, &[]);
    install(&Laptop::new(), &["claude", "--connect", &address]).assert(0, &[]);

    // Settings that pass the variable on can be upgraded.
    let laptop = Laptop::new();
    laptop.install(&["gemini", "--connect", &address]).assert(0, &[]);
    let mut settings = laptop.json(".gemini/settings.json");
    settings["mcpServers"]["leasehold"]["env"] = json!({ "LEASEHOLD_SECRET": "$LEASEHOLD_SECRET" });
    fs::write(laptop.root().join(".gemini/settings.json"), settings.to_string()).unwrap();
    install(&laptop, &["gemini", "--connect", &address]).assert(0, &[]);
}

//! The commands in the documents work, and do what the documents say.
//!
//! A fenced `sh` block below a comment that begins with `<!-- run by` is run by this test, in any document. The blocks
//! of one document are one session: they run in order, in one empty directory. Every other command in a fenced `sh`
//! block must be a step of a script in `.ci/`. Use `text` for blocks that can't run.
//!
//! If a comment goes on with `with the cluster of deployment.md`, the session begins with the agents of that page.

use std::{
    collections::BTreeMap,
    fs,
    io::{BufRead as _, BufReader},
    net::TcpListener,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::{Child, Stdio},
    sync::mpsc::{self, Receiver},
};

use tempfile::TempDir;

use crate::harness::{Process, TIMEOUT, command, free_addresses};

const MARK: &str = "<!-- run by";
const NEEDS_CLUSTER: &str = "with the cluster of deployment.md -->";

/// Stands for `sleep` in a holder. It ends with an event, so that the next commands see the lease on a busy machine, too.
const SLEEP: &str = "#!/bin/sh\nwhile [ -e \"$ASLEEP\" ]; do /bin/sleep 0.05; done\n";

/// A fenced block of shell commands.
struct Block {
    /// The document and the line.
    place: String,
    commands: Vec<String>,
    is_marked: bool,
}

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// The Markdown files at the root and in `docs/`.
fn documents() -> Vec<PathBuf> {
    let files = |dir: PathBuf| fs::read_dir(dir).unwrap().map(|file| file.unwrap().path());
    let mut documents: Vec<PathBuf> = files(repository()).chain(files(repository().join("docs"))).collect();
    documents.retain(|path| path.extension().is_some_and(|extension| extension == "md"));
    documents.sort();
    documents
}

/// The commands of all blocks, without comments. A backslash at the end of a line continues the command.
fn blocks(document: &Path) -> Vec<Block> {
    let text = fs::read_to_string(document).unwrap();
    let name = document.file_name().unwrap().to_str().unwrap();
    let (mut blocks, mut open, mut is_marked) = (Vec::new(), None::<Block>, false);
    for (number, line) in text.lines().enumerate() {
        let line = line.trim();
        if line.starts_with("```") && open.is_some() {
            blocks.extend(open.take());
        } else if let Some(block) = &mut open {
            let command = line.split(" # ").next().unwrap().trim();
            match block.commands.last_mut() {
                Some(last) if last.ends_with('\\') => last.replace_range(last.len() - 1.., command),
                _ if command.is_empty() || command.starts_with('#') => {}
                _ => block.commands.push(command.to_owned()),
            }
        } else if ["```sh", "```bash", "```console"].contains(&line) {
            open = Some(Block { place: format!("{name}:{}", number + 1), commands: Vec::new(), is_marked });
            is_marked = false;
        } else if !line.is_empty() {
            is_marked = line.starts_with(MARK);
        }
    }
    blocks
}

#[test]
fn every_command_in_a_document_is_run_by_a_test_or_by_ci() {
    let scripts = fs::read_dir(repository().join(".ci")).unwrap();
    let scripts: String = scripts.map(|script| fs::read_to_string(script.unwrap().path()).unwrap()).collect();
    let scripts = scripts.replace("$TEST", "cargo test").replace(" --locked", "").replace('"', " ");
    let is_in_ci = |command: &str| {
        // Without a package, a step tests all of them.
        let step = format!(" {}", command.trim_end_matches(" -p leasehold"));
        // A step may have further arguments.
        let is_step = |line: &str| {
            let rest = line.split_once(&step).map(|(_, rest)| rest);
            (line.starts_with("step ") || line.starts_with("define "))
                && rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
        };
        scripts.lines().any(is_step)
    };
    let (mut missing, mut count) = (Vec::new(), 0);
    for block in documents().iter().flat_map(|document| blocks(document)) {
        for command in &block.commands {
            count += 1;
            if !block.is_marked && !is_in_ci(command) {
                missing.push(format!("{}: {command}", block.place));
            }
        }
    }
    assert!(missing.is_empty(), "neither marked with `{MARK}` nor in .ci/:\n{}", missing.join("\n"));
    assert!(count >= 10, "only {count} commands were found");
}

/// A background process of a session, with the lines that it prints. Killed when dropped.
struct Background {
    command: String,
    child: Child,
    lines: Receiver<String>,
}

impl Background {
    fn next_line(&self) -> String {
        let line = self.lines.recv_timeout(TIMEOUT);
        line.unwrap_or_else(|error| panic!("{} printed nothing: {error}", self.command))
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The marked blocks of one document, while they run.
struct Session {
    dir: TempDir,
    path: String,
    variables: Vec<(String, String)>,
    /// The ports in the document, each replaced by a free one.
    ports: BTreeMap<String, u16>,
    agents: Vec<Background>,
    ready_agents: usize,
    holders: Vec<Background>,
    tokens: Vec<u64>,
}

impl Session {
    fn new(commands: &[String]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let bin = dir.path().join("bin");
        fs::create_dir(&bin).unwrap();
        std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_leasehold"), bin.join("leasehold")).unwrap();
        fs::write(bin.join("sleep"), SLEEP).unwrap();
        fs::set_permissions(bin.join("sleep"), fs::Permissions::from_mode(0o755)).unwrap();
        let path = format!("{}:{}", bin.display(), std::env::var("PATH").unwrap());
        let text = commands.join("\n");
        let ports = text.split("127.0.0.1:").skip(1);
        let ports = ports.map(|rest| rest.split(|c: char| !c.is_ascii_digit()).next().unwrap().to_owned());
        // All at once, so that they differ.
        let listeners: BTreeMap<String, TcpListener> =
            ports.map(|port| (port, TcpListener::bind("127.0.0.1:0").unwrap())).collect();
        let port_of = |listener: TcpListener| listener.local_addr().unwrap().port();
        let ports = listeners.into_iter().map(|(port, listener)| (port, port_of(listener))).collect();
        Self {
            dir,
            path,
            variables: Vec::new(),
            ports,
            agents: Vec::new(),
            ready_agents: 0,
            holders: Vec::new(),
            tokens: Vec::new(),
        }
    }

    fn shell(&self, script: &str) -> std::process::Command {
        let mut shell = command("sh");
        shell.args(["-c", script]).current_dir(self.dir.path()).env("PATH", &self.path).stdin(Stdio::null());
        shell.env("LEASEHOLD_LOCAL_DIR", self.dir.path().join("local"));
        shell.env("ASLEEP", self.dir.path().join("asleep"));
        shell.envs(self.variables.iter().map(|(name, value)| (name, value)));
        shell
    }

    fn wake_holders(&self) {
        let _ = fs::remove_file(self.dir.path().join("asleep"));
    }

    fn run(&mut self, written: &str) {
        let replace = |command: String, (old, new): (&String, &u16)| {
            command.replace(&format!("127.0.0.1:{old}"), &format!("127.0.0.1:{new}"))
        };
        let command = self.ports.iter().fold(written.to_owned(), replace);
        if let Some(command) = command.strip_suffix('&') {
            return self.run_in_background(command.trim());
        }
        // The agents must be ready before anything else happens.
        for agent in &self.agents[self.ready_agents..] {
            let line = agent.next_line();
            assert!(line.starts_with("ready"), "{}: {line:?}", agent.command);
        }
        self.ready_agents = self.agents.len();
        if let Some((name, _)) = command.strip_prefix("export ").and_then(|rest| rest.split_once('=')) {
            let output = self.shell(&format!("{command}; printf %s \"${name}\"")).output().unwrap();
            assert!(output.status.success(), "{written}: {output:?}");
            self.variables.push((name.to_owned(), String::from_utf8(output.stdout).unwrap()));
            return;
        }
        if command.starts_with("leasehold run ") {
            self.wake_holders();
        }
        let output = self.shell(&command).output().unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "{written}: {output:?}");
        self.check_output(&command, &stdout);
    }

    fn run_in_background(&mut self, command: &str) {
        fs::write(self.dir.path().join("asleep"), "").unwrap();
        // With `exec`, the child is the program itself and not a shell.
        let mut child = self.shell(&format!("exec {command}")).stdout(Stdio::piped()).spawn().unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            stdout.lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        let background = Background { command: command.to_owned(), child, lines };
        if command.starts_with("leasehold agent ") {
            self.agents.push(background);
        } else {
            if command.contains("$LEASEHOLD_TOKEN") {
                self.tokens.push(parse_token(&background.next_line()));
            }
            self.holders.push(background);
        }
    }

    /// Checks what the text around the commands promises.
    fn check_output(&mut self, command: &str, stdout: &str) {
        let words: Vec<&str> = command.split(' ').collect();
        match words[..] {
            ["leasehold", "run", ..] if command.contains("$LEASEHOLD_TOKEN") => {
                self.tokens.push(parse_token(stdout.lines().next().unwrap_or_default()));
            }
            ["leasehold", "status" | "members", ..] => {
                let is_started =
                    |port: &&u16| self.agents.iter().any(|agent| agent.command.contains(&port.to_string()));
                for port in self.ports.values().filter(is_started) {
                    assert!(stdout.contains(&format!(":{port}")), "{port} is missing in {stdout}");
                }
            }
            ["leasehold", "holder" | "leases", ..] if !self.holders.is_empty() => {
                let token = self.tokens.last().unwrap().to_string();
                assert!(stdout.contains(&token), "the token {token} is missing in {stdout}");
            }
            ["curl", ..] => {
                assert!(!stdout.contains("\"effect\""), "{command} failed: {stdout}");
                if command.contains("/v1/acquire") {
                    assert!(stdout.contains("\"held\""), "{stdout}");
                }
            }
            ["leasehold", "certs", ..] => assert!(stdout.contains(".crt"), "{stdout}"),
            _ => {}
        }
    }
}

fn parse_token(line: &str) -> u64 {
    let token = line.strip_prefix("token ").and_then(|token| token.trim().parse().ok());
    token.unwrap_or_else(|| panic!("not a token: {line:?}"))
}

fn marked_commands(document: &Path) -> Vec<String> {
    blocks(document).into_iter().filter(|block| block.is_marked).flat_map(|block| block.commands).collect()
}

/// The commands that start the agents which the document takes for granted, and tell other commands their addresses.
fn cluster_for(document: &Path) -> Vec<String> {
    if !fs::read_to_string(document).unwrap().contains(NEEDS_CLUSTER) {
        return Vec::new();
    }
    let mut commands = marked_commands(&repository().join("docs/deployment.md"));
    commands.retain(|command| command.starts_with("leasehold agent ") || command.starts_with("export "));
    commands
}

#[test]
fn the_marked_commands_of_every_document_work() {
    let run_session = |document: PathBuf| {
        let commands = [cluster_for(&document), marked_commands(&document)].concat();
        let mut session = Session::new(&commands);
        commands.iter().for_each(|command| session.run(command));
        assert!(session.tokens.is_sorted_by(|a, b| a < b), "tokens must grow: {:?}", session.tokens);
        session.wake_holders();
        for holder in &mut session.holders {
            assert!(holder.child.wait().unwrap().success(), "{}", holder.command);
        }
        commands.len()
    };
    // Side by side, because each new cluster waits for the leases of an earlier one.
    let count: usize = std::thread::scope(|scope| {
        let sessions: Vec<_> =
            documents().into_iter().map(|document| scope.spawn(move || run_session(document))).collect();
        sessions.into_iter().map(|session| session.join().unwrap()).sum()
    });
    assert!(count >= 8, "only {count} commands were found");
}

/// The block runs as one script, as if it was pasted. Then the replicas end one after the other.
#[test]
fn first_example_of_the_readme_works_until_its_last_replica_ends() {
    const ENDING: &str = r#"
        for replica in $(jobs -p); do
            leasehold run orders -- sh -c 'echo "token $LEASEHOLD_TOKEN"'
            kill $replica
            wait $replica
        done"#;
    let commands = marked_commands(&repository().join("README.md"));
    assert_eq!(commands.iter().filter(|command| command.starts_with("leasehold agent ")).count(), 3);
    let mut script =
        format!("set -e; trap 'kill $(jobs -p) 2>/dev/null || true' EXIT\n{}{ENDING}", commands.join("\n"));
    for (port, address) in (7101..).zip(free_addresses::<3>()) {
        script = script.replace(&format!("127.0.0.1:{port}"), &address);
    }
    let session = Session::new(&[]);
    // At its time limit, `timeout` also ends the replicas.
    let mut bash = command("timeout");
    bash.args([&(TIMEOUT.as_secs() - 1).to_string(), "bash", "-c", &script]);
    let output = Process::spawn(bash.current_dir(session.dir.path()).env("PATH", &session.path)).wait();
    output.assert(0, &[]);
    let tokens: Vec<u64> =
        output.stdout.lines().filter(|line| line.starts_with("token ")).map(parse_token).collect();
    assert!(tokens.len() == 4 && tokens.is_sorted_by(|a, b| a < b), "{output:?}");
    assert_eq!(output.stdout.matches("ready agent=").count(), 3, "{output:?}");
}

/// The worked example, as a module of this test. It checks what it prints.
#[path = "../../../../examples/embedded_database.rs"]
mod embedded_database;

#[test]
fn the_embedded_database_example_works() {
    embedded_database::main().unwrap();
}

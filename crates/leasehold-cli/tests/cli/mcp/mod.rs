//! `mcp` and `hook`: AI agents can rely on a claim.

mod claims;
mod clients;
mod hook;
mod install;
mod losses;
mod prefixes;
mod waits;

use std::{
    collections::BTreeMap,
    fs,
    io::{BufRead as _, BufReader, Write as _},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::mpsc,
};

use serde_json::{Value, json};

use crate::{
    harness::{TIMEOUT, wait_for},
    single_agent::SingleAgent,
};

/// Longer than any test.
const LONG: u64 = 600;

/// An agent of a cluster, and a checkout with a few files.
struct Project {
    agent: SingleAgent,
    root: PathBuf,
}

impl Project {
    fn new() -> Self {
        let agent = SingleAgent::start("10s");
        let root = agent.path("project");
        create_checkout(&root);
        Self { agent, root }
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = self.agent.command(args);
        command.current_dir(&self.root);
        command
    }

    /// A server whose places don't lapse on a busy machine.
    fn server(&self, name: &str) -> Server {
        Server::start(&mut self.command(&["mcp", "--as", name, "--keep-place", "10m"]))
    }

    fn wait_until_free(&self, name: &str) {
        wait_for(name, || (self.agent.json(&["holder", name])["held"] == false).then_some(()));
    }
}

fn create_checkout(root: &Path) {
    for folder in [".git", "src", "docs"] {
        fs::create_dir_all(root.join(folder)).unwrap();
    }
    for file in ["src/a.py", "src/b.py", "docs/guide.md", "README.md"] {
        fs::write(root.join(file), "").unwrap();
    }
}

/// A server after its handshake. Killed when dropped.
struct Server {
    process: Child,
    messages: mpsc::Receiver<Value>,
    requests: u64,
    /// Responses that have come while the test waited for something else.
    responses: BTreeMap<u64, Value>,
    notifications: Vec<Value>,
}

impl Server {
    fn start(command: &mut Command) -> Self {
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let (sender, messages) = mpsc::channel();
        std::thread::spawn(move || lines.try_for_each(|line| sender.send(line.unwrap().parse().unwrap())));
        let mut server =
            Self { process, messages, requests: 0, responses: BTreeMap::new(), notifications: Vec::new() };
        let client = json!({ "name": "test", "version": "1" });
        server.ask(
            "initialize",
            json!({ "protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": client }),
        );
        server.send(json!({ "method": "notifications/initialized" }));
        server
    }

    fn send(&mut self, mut message: Value) {
        message["jsonrpc"] = "2.0".into();
        writeln!(self.process.stdin.as_ref().unwrap(), "{message}").unwrap();
    }

    fn request(&mut self, method: &str, params: Value) -> u64 {
        self.requests += 1;
        self.send(json!({ "id": self.requests, "method": method, "params": params }));
        self.requests
    }

    fn receive(&mut self) {
        let message = self.messages.recv_timeout(TIMEOUT).unwrap();
        match message["id"].as_u64() {
            Some(id) => drop(self.responses.insert(id, message)),
            None => self.notifications.push(message),
        }
    }

    fn response(&mut self, id: u64) -> Value {
        loop {
            match self.responses.remove(&id) {
                Some(response) => return response,
                None => self.receive(),
            }
        }
    }

    fn ask(&mut self, method: &str, params: Value) -> Value {
        let id = self.request(method, params);
        self.response(id)
    }

    /// Calls a tool. `claim` and `wait` get a purpose if they have none.
    fn begin(&mut self, tool: &str, mut arguments: Value) -> u64 {
        if matches!(tool, "claim" | "wait") && arguments.get("purpose").is_none() {
            arguments["purpose"] = "work".into();
        }
        self.request("tools/call", json!({ "name": tool, "arguments": arguments }))
    }

    fn finish(&mut self, id: u64) -> Answer {
        let response = self.response(id);
        let text = response["result"]["content"][0]["text"].as_str().unwrap_or_else(|| panic!("{response}"));
        Answer { is_error: response["result"]["isError"] == true, text: text.to_owned() }
    }

    fn call(&mut self, tool: &str, arguments: Value) -> Answer {
        let id = self.begin(tool, arguments);
        self.finish(id)
    }

    /// Calls a tool with nothing but a name.
    fn on(&mut self, tool: &str, name: &str) -> Answer {
        self.call(tool, json!({ "name": name }))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// What the model reads.
#[derive(Debug)]
struct Answer {
    is_error: bool,
    text: String,
}

impl Answer {
    #[track_caller]
    fn succeeds(self, part: &str) -> String {
        assert!(!self.is_error && self.text.contains(part), "expected a success with {part:?}: {self:?}");
        self.text
    }

    #[track_caller]
    fn fails(self, part: &str) -> String {
        assert!(self.is_error && self.text.contains(part), "expected an error with {part:?}: {self:?}");
        self.text
    }
}

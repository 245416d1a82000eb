//! The tools and resources of `leasehold mcp`.

use std::{
    collections::BTreeSet,
    io::{BufRead as _, BufReader, Write as _},
    process::{Child, Stdio},
    sync::mpsc,
};

use serde_json::{Value, json};

use super::{LEASE, NAME, assert_keys};
use crate::{harness::TIMEOUT, single_agent::SingleAgent};

/// Each tool with its required and its optional arguments.
const TOOLS: &[(&str, &[&str], &[&str])] = &[
    ("claim", &["name", "purpose"], &[]),
    ("wait", &["name", "purpose"], &["seconds"]),
    ("release", &["name"], &[]),
    ("hand_over", &["name"], &["to"]),
    ("holder", &["name"], &[]),
    ("list", &[], &["start"]),
    // As of release 0.1.1.
    ("claim", &["purpose"], &["name", "names", "any_of", "shared", "caller"]),
    ("wait", &["purpose"], &["name", "names", "any_of", "shared", "caller", "seconds"]),
    ("release", &[], &["name", "names", "caller"]),
    ("hand_over", &["name"], &["to", "caller"]),
    ("holder", &["name"], &["caller"]),
    ("list", &[], &["start", "caller"]),
];

/// A server after its handshake. Killed when dropped.
struct Server {
    process: Child,
    messages: mpsc::Receiver<Value>,
    requests: u64,
}

impl Server {
    fn start(agent: &SingleAgent, holder: &str) -> Self {
        let mut command = agent.command(&["mcp", "--as", holder]);
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let (sender, messages) = mpsc::channel();
        std::thread::spawn(move || lines.try_for_each(|line| sender.send(line.unwrap().parse().unwrap())));
        let mut server = Self { process, messages, requests: 0 };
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

    fn begin(&mut self, method: &str, params: Value) {
        self.requests += 1;
        self.send(json!({ "id": self.requests, "method": method, "params": params }));
    }

    fn result(&self) -> Value {
        loop {
            let mut message = self.messages.recv_timeout(TIMEOUT).unwrap();
            if message["id"] == self.requests {
                assert!(message["result"].is_object() && message["result"]["isError"] != true, "{message}");
                return message["result"].take();
            }
        }
    }

    fn ask(&mut self, method: &str, params: Value) -> Value {
        self.begin(method, params);
        self.result()
    }

    /// The text of a tool's answer.
    fn call(&mut self, tool: &str, arguments: Value) -> String {
        self.ask("tools/call", json!({ "name": tool, "arguments": arguments }))["content"][0]["text"]
            .to_string()
    }

    fn read(&mut self, uri: &str) -> Value {
        self.ask("resources/read", json!({ "uri": uri }))["contents"][0]["text"]
            .as_str()
            .unwrap()
            .parse()
            .unwrap()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn every_tool_has_its_arguments_and_requires_no_others() {
    let agent = SingleAgent::start("10s");
    let list = Server::start(&agent, "anna").ask("tools/list", json!({}));
    for (name, required, optional) in TOOLS {
        let tool = list["tools"].as_array().unwrap().iter().find(|tool| tool["name"] == *name);
        let schema = &tool.unwrap_or_else(|| panic!("the tool {name} is missing"))["inputSchema"];
        for argument in required.iter().chain(*optional) {
            assert!(schema["properties"][argument].is_object(), "{name} has no {argument}: {schema}");
        }
        let now_required: BTreeSet<&str> =
            schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
        assert!(now_required.is_subset(&required.iter().copied().collect()), "{name}: {schema}");
    }
}

#[test]
fn tools_and_resources_work() {
    let agent = SingleAgent::start("10s");
    let (mut anna, mut bert) = (Server::start(&agent, "anna"), Server::start(&agent, "bert"));
    anna.call("claim", json!({ "name": "src/main.rs", "purpose": "refactor" }));
    assert!(bert.call("holder", json!({ "name": "src/main.rs" })).contains("anna"));
    assert!(bert.call("list", json!({ "start": "src/" })).contains("refactor"));
    let claims = bert.read("leasehold://claims");
    assert_keys(&claims, "claims[] complete?");
    assert_keys(&claims["claims"][0], &format!("{LEASE} agent=anna"));

    let wait = json!({ "name": "src/main.rs", "purpose": "review", "seconds": 600 });
    bert.begin("tools/call", json!({ "name": "wait", "arguments": wait }));
    agent.wait_for_waiters("src/main.rs", 1);
    anna.call("hand_over", json!({ "name": "src/main.rs", "to": "bert" }));
    bert.result();
    assert_keys(&anna.read("leasehold://claims/src/main.rs"), &format!("{NAME} agent=bert"));
    bert.call("release", json!({ "name": "src/main.rs" }));
    assert_eq!(agent.json(&["holder", "src/main.rs"])["held"], false);

    anna.call("claim", json!({ "names": ["docs/", "a"], "purpose": "read", "shared": true }));
    bert.call("claim", json!({ "any_of": ["a", "b"], "purpose": "test" }));
    let holders = ["docs/a.md", "b"].map(|name| agent.json(&["holder", name])["agent"].take());
    assert_eq!(holders, ["anna", "bert"]);
    anna.call("release", json!({ "names": ["docs/", "a"] }));
    assert_eq!(agent.json(&["holder", "a"])["held"], false);
}

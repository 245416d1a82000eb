//! Clients can't use up the open files that storage and members need, and operators get in when an agent is full.
//!
//! Each test opens many files in its own process, too. So they have their own binary, and take turns.

#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "a test observes other processes in real time, and fails by a panic"
)]

#[expect(dead_code, reason = "the binary `cli` uses the rest")]
#[path = "cli/harness.rs"]
mod harness;

use std::{
    io::{Read as _, Write as _},
    net::TcpStream,
    process::Command,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures_util::future::join_all;
use leasehold::{Client, Lease, limits::http::HTTP_CONNECTIONS_MAX};
use tempfile::TempDir;
use tokio::runtime::Runtime;

use crate::harness::{
    NO_EARLIER_CLUSTER, Process, TIMEOUT, command, free_addresses, json_lines, leasehold, program_path,
    wait_for,
};

const TOKEN: &str = "0123456789abcdef0123456789abcdef";

/// The program, started by a shell after these commands.
fn leasehold_after(commands: &str) -> Command {
    let mut shell = command("bash");
    shell.args(["-c", &format!("{commands} && exec \"$0\" \"$@\""), program_path()]);
    shell
}

/// An agent with a data directory and a port for HTTP.
struct LimitedAgent {
    address: String,
    http: String,
    process: Process,
    dir: TempDir,
    runtime: Runtime,
    _turn: MutexGuard<'static, ()>,
}

impl LimitedAgent {
    fn start(commands: &str, options: &[&str]) -> Self {
        static TURN: Mutex<()> = Mutex::new(());
        let turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);

        let [address, http] = free_addresses();
        let dir = tempfile::tempdir().unwrap();
        let mut agent = leasehold_after(commands);
        agent.args(["agent", "--name", "a", "--listen", &address, "--founder", &address, "--http", &http]);
        agent.arg("--danger-open-reads");
        let process =
            Process::spawn(agent.args(NO_EARLIER_CLUSTER).args(options).arg("--data-dir").arg(dir.path()));
        wait_for("the agent", || process.stdout().starts_with("ready ").then_some(()));
        Self { address, http, process, dir, runtime: Runtime::new().unwrap(), _turn: turn }
    }

    /// A client that has its connection, or the reason of a refusal because the agent is full.
    fn connect(&self, name: &str) -> Result<Client, String> {
        wait_for("an answer of the agent", || {
            let connect = async {
                let builder =
                    Client::builder(name).agents([&self.address]).connect_within(Duration::from_secs(1));
                let client = builder.connect().await.map_err(|error| error.to_string())?;
                client.status().await.map_err(|error| error.to_string())?;
                Ok::<_, String>(client)
            };
            Some(self.runtime.block_on(connect)).filter(|result| {
                result.as_ref().err().is_none_or(|error| error.contains("too many connections"))
            })
        })
    }

    /// Connects clients until one is refused. Returns them, and the reason.
    fn fill(&self) -> (Vec<Client>, String) {
        let mut clients = Vec::new();
        loop {
            match self.connect(&format!("client-{}", clients.len())) {
                Ok(client) => clients.push(client),
                Err(reason) => return (clients, reason),
            }
            assert!(clients.len() < 200, "no client is refused");
        }
    }

    /// Acquires and releases leases until the log has continued in a new file. Each round keeps what `open` returns.
    fn write_until_a_new_log_file<T>(&self, client: &Client, open: impl Fn() -> T) {
        while !self.dir.path().join("log/segment-1").exists() {
            let _opened = open();
            self.runtime.block_on(join_all((0..64).map(async |number| {
                let request =
                    client.lease(&format!("orders/{number}")).ttl(TIMEOUT).metadata(vec![b'm'; 4_000]);
                let lease = request
                    .acquire()
                    .await
                    .unwrap_or_else(|error| panic!("{error}: {}", self.process.stderr()));
                lease.release().await.unwrap();
            })));
        }
        assert!(!self.process.stderr().contains("Too many open files"), "{}", self.process.stderr());
    }

    /// The number of members that both `status` and `members` show.
    fn count_members(&self) -> usize {
        let [status, members] = ["status", "members"].map(|query| {
            // These commands give up soon, also if the machine is only busy.
            wait_for(query, || {
                let output =
                    Process::spawn(&mut leasehold(&[query, "--json", "--connect", &self.address])).wait();
                assert!(!output.stderr.contains("too many connections"), "{query}: {output:?}");
                (output.code == 0).then(|| json_lines(&output.stdout).len())
            })
        });
        status.min(members)
    }

    /// Starts an agent that accepts acquires over HTTP, in whose cluster the returned lease holds "orders".
    fn with_held_name(commands: &str) -> (Self, (Lease, Client)) {
        let token = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&token, TOKEN).unwrap();
        let agent = Self::start(commands, &["--http-token-file", token.path().to_str().unwrap()]);
        let client = agent.connect("holder").unwrap();
        let lease = agent.runtime.block_on(client.lease("orders").ttl(TIMEOUT).acquire()).unwrap();
        (agent, (lease, client))
    }

    /// Sends an acquire that waits. The answer is all that the connection will read.
    fn wait_over_http(&self, name: &str, number: usize) -> TcpStream {
        let body = format!(
            r#"{{"name": "{name}", "agent": "a{number}", "lease_id": "0123456789abcdef{number:016x}", "wait_ms": 30000}}"#
        );
        let head = format!("Host: localhost\r\nConnection: close\r\nAuthorization: Bearer {TOKEN}");
        let request =
            format!("POST /v1/acquire HTTP/1.1\r\n{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len());

        let mut stream = TcpStream::connect(&self.http).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        stream
    }

    /// Sends a request. Returns the status, and the connection, which stays open if the agent permits that.
    fn get(&self, path: &str) -> (u16, TcpStream) {
        let mut stream = TcpStream::connect(&self.http).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n").as_bytes()).unwrap();
        let mut start = [0; "HTTP/1.1 200".len()];
        stream.read_exact(&mut start).unwrap();
        (str::from_utf8(&start[9..]).unwrap().parse().unwrap(), stream)
    }
}

#[test]
fn clients_leave_files_for_storage_members_and_operators() {
    let agent = LimitedAgent::start("ulimit -n 64", &[]);
    let (clients, reason) = agent.fill();
    assert!(reason.contains("64 open files") && reason.contains("ulimit -n"), "{reason}");
    for advice in ["check the addresses", "check that a majority"] {
        assert!(!reason.contains(advice), "the agent has answered: {reason}");
    }
    let [address] = free_addresses();
    let joiner = Process::spawn(
        leasehold(&["agent", "--name", "b", "--listen", &address, "--join", &agent.address, "--data-dir"])
            .arg(agent.dir.path().join("b"))
            .args(NO_EARLIER_CLUSTER)
            .arg("--learner-only"),
    );
    wait_for("the new member", || joiner.stdout().starts_with("ready ").then_some(()));
    assert_eq!(agent.count_members(), 2);
    for path in ["/livez", "/metrics", "/v1/status", "/v1/members"] {
        assert_eq!(agent.get(path).0, 200, "{path}");
    }
    drop(joiner);
    agent.write_until_a_new_log_file(&clients[0], || ());
    drop(clients);
    let _ = wait_for("room for a client", || agent.connect("late").ok());
}

/// As in a program that embeds an agent.
#[test]
fn other_files_of_the_process_count() {
    let agent =
        LimitedAgent::start("ulimit -n 256 && for n in {10..170}; do eval \"exec $n</dev/null\"; done", &[]);
    let (clients, reason) = agent.fill();
    assert!(reason.contains("256 open files") && clients.len() < 192 - 160, "{}: {reason}", clients.len());
}

#[test]
fn watches_and_silent_connections_leave_files_for_storage() {
    let agent = LimitedAgent::start("ulimit -n 64", &[]);
    let client = agent.connect("worker").unwrap();
    let watches: Vec<_> =
        (0..64).map(|_| agent.get("/v1/watch?name=other")).filter(|(status, _)| *status != 429).collect();
    assert!(
        watches.iter().all(|(status, _)| *status == 200) && (1..32).contains(&watches.len()),
        "{watches:?}"
    );
    assert_eq!(agent.get("/livez").0, 200);
    let silent = |address: &str| [(); 40].map(|()| TcpStream::connect(address).unwrap());
    let _silent_http = silent(&agent.http);
    // The agent closes them after a few seconds, so each round has new ones.
    agent.write_until_a_new_log_file(&client, || silent(&agent.address));
}

#[test]
fn only_open_files_limit_the_acquires_that_wait_over_http() {
    const WAITERS: usize = HTTP_CONNECTIONS_MAX + 20;
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    if limit.current.is_some_and(|files| files < 2 * WAITERS as u64) {
        return println!("SKIPPED: the test needs {} open files", 2 * WAITERS);
    }

    let (agent, (lease, _client)) = LimitedAgent::with_held_name("true");
    let client = agent.connect("observer").unwrap();
    let waiters: Vec<_> = (0..WAITERS).map(|number| agent.wait_over_http("orders", number)).collect();
    let count = || agent.runtime.block_on(client.inspect("orders")).unwrap().waiter_count;
    wait_for("all waiters", || (count() == WAITERS as u64).then_some(()));

    assert_eq!(agent.get("/livez").0, 200);
    for mut waiter in &waiters {
        waiter.set_nonblocking(true).unwrap();
        assert_eq!(waiter.read(&mut [0]).unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
    }
    drop(lease);
}

#[test]
fn acquire_over_http_is_told_to_retry_later_if_it_lacks_files_to_wait() {
    let (agent, (_lease, _client)) = LimitedAgent::with_held_name("ulimit -n 64");
    let _clients = agent.fill();
    let answer = |name, number| std::io::read_to_string(agent.wait_over_http(name, number)).unwrap();

    // A refused client may have left a file free.
    let _last_files = [(); 2].map(|()| TcpStream::connect(&agent.http).unwrap());
    let refusal = answer("orders", 1);
    for part in
        ["HTTP/1.1 429", "retry-after: 1", r#""position":1"#, r#""effect":"unknown""#, "64 open files"]
    {
        assert!(refusal.contains(part), "{part}: {refusal}");
    }
    assert!(answer("free", 2).starts_with("HTTP/1.1 200"));
}

#[test]
fn operator_gets_in_when_clients_have_filled_the_quota() {
    let agent = LimitedAgent::start("true", &["--quota", "connections=8"]);
    let (_clients, reason) = agent.fill();
    assert!(reason.contains("`connections` is 8"), "{reason}");
    assert_eq!(agent.count_members(), 1);
}

#[test]
fn agent_raises_its_soft_limit_and_run_does_not() {
    let limits = "ulimit -Sn 64 && ulimit -Hn 256";
    let agent = LimitedAgent::start(limits, &[]);
    let _clients: Vec<_> =
        (0..70).map(|number| agent.connect(&format!("client-{number}")).unwrap()).collect();
    let args = ["run", "orders", "--connect", &agent.address, "--", "bash", "-c", "ulimit -Sn"];
    let output = Process::spawn(leasehold_after(limits).args(args)).wait();
    assert_eq!(output.stdout, "64\n", "{output:?}");
}

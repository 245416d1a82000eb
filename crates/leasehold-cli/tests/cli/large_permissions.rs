//! A file of `--permissions` holds a large fleet of clients, in bounded memory.

use std::fs;

use crate::harness::{Process, command, free_addresses, leasehold, wait_for};

/// The most memory that an agent has had when it has read this file, in bytes.
fn peak_memory(permissions: &str) -> usize {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("permissions.toml");
    fs::write(&path, permissions).unwrap();

    // After the permissions, the agent warns of this name, and then waits for its bearer token. So its start adds no memory.
    let pipe = dir.path().join("token");
    assert!(command("mkfifo").arg(&pipe).status().unwrap().success());
    let _writer = fs::File::options().read(true).write(true).open(&pipe).unwrap();
    let [own] = free_addresses();
    let mut agent = leasehold(&["agent", "--listen", &own, "--founder", &own, "--http", "127.0.0.1:0"]);
    agent
        .args(["--allow-client", "a\u{200b}b", "--permissions"])
        .arg(path)
        .arg("--http-token-file")
        .arg(pipe);
    let mut agent = Process::spawn(&mut agent);
    wait_for("the warning", || {
        assert!(agent.is_running(), "{}", agent.stderr());
        agent.stderr().find("in the permissions")
    });

    let status = fs::read_to_string(format!("/proc/{}/status", agent.pid())).unwrap();
    let bytes = |key: &str| {
        let kibibytes = status.split_once(key).unwrap().1.split_whitespace().next().unwrap();
        kibibytes.parse::<usize>().unwrap() * 1024
    };

    // The pages of the program's own file differ by megabytes from one start to the next.
    bytes("VmHWM:") - bytes("RssFile:")
}

#[test]
fn file_with_ten_thousand_clients_is_read_in_bounded_memory() {
    let client = |number| {
        let names =
            ["jobs", "reports", "imports"].map(|kind| format!("\"{kind}/team-{number}/*\"")).join(", ");
        format!("[client.service-{number}]\nacquire = [{names}]\nrevoke = [{names}]\nread = [{names}]\n\n")
    };
    let text = (0..10_000).map(client).collect::<Vec<_>>().concat();

    let factor = peak_memory(&text) / text.len();
    assert!(factor < 50, "{factor} times the {} bytes of the file", text.len());
}

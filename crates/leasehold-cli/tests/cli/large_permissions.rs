//! The memory for a file of `--permissions` stays in proportion to the file.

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
fn memory_stays_in_proportion_to_the_file() {
    let with_one_entry = peak_memory("[client.a]\nread = ['a']");

    let tables = (0..12_000).map(|number| format!("[client.c{number}]\nread = [\"jobs/*\"]\n"));
    for text in [
        tables.collect::<Vec<_>>().concat(),
        format!("[client.a]\nread = [{}]", "\"abc\", ".repeat(60_000)),
        format!("[client.a]\nread = [\"a\"{}]", "\n".repeat(400_000)),
    ] {
        let factor = peak_memory(&text).saturating_sub(with_one_entry) / text.len();
        assert!(factor < 15, "{factor} times the size of the file that begins with {:?}", &text[..30]);
    }
}

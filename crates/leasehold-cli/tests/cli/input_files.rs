//! The files for settings, permissions, tokens and certificates, as editors save them. Errors name the real cause.

use std::{
    fs::{self, File},
    io::{Read as _, Write as _},
    net::TcpStream,
};

use tempfile::TempDir;

use crate::{
    harness::{
        NO_EARLIER_CLUSTER, Output, Process, command, free_addresses, leasehold, program_path, wait_for,
    },
    single_agent::SingleAgent,
};

const TOKEN: &str = "0123456789abcdef0123456789abcdef";

/// A text as Notepad and PowerShell save it.
fn saved_forms(text: &str) -> [Vec<u8>; 4] {
    let crlf = text.replace('\n', "\r\n");
    let marked = format!("\u{feff}{crlf}");
    [
        crlf.into_bytes(),
        marked.clone().into_bytes(),
        marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
    ]
}

/// The working directory of the commands.
struct Folder(TempDir);

impl Folder {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        let path = self.0.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.0.path().join(name)).unwrap()
    }

    fn spawn(&self, args: &[&str]) -> Process {
        Process::spawn(leasehold(args).current_dir(self.0.path()))
    }

    fn output(&self, args: &[&str]) -> Output {
        self.spawn(args).wait()
    }

    /// An agent with HTTP, and its address.
    fn agent(&self, flags: &[&str]) -> (Process, String) {
        let [own] = free_addresses();
        let args = ["agent", "--name", "a", "--listen", &own, "--founder", &own, "--http", "127.0.0.1:0"];
        (self.spawn(&[&args[..], &NO_EARLIER_CLUSTER, flags].concat()), own)
    }
}

fn wait_ready(agent: &mut Process) {
    wait_for("the agent", || {
        assert!(agent.is_running(), "{}", agent.stderr());
        agent.stdout().starts_with("ready ").then_some(())
    });
}

/// The status of an acquire over HTTP.
fn acquire_with_token(agent: &Process, name: &str) -> String {
    let log = agent.stderr();
    let address = log.split_once("listening for HTTP address=").unwrap().1.lines().next().unwrap().trim();
    let body = format!(r#"{{"name":"{name}","agent":"a","lease_id":"{:032x}"}}"#, rand::random::<u128>());
    let mut stream = TcpStream::connect(address).unwrap();
    let head = format!("Host: {address}\r\nAuthorization: Bearer {TOKEN}\r\nConnection: close");
    write!(stream, "POST /v1/acquire HTTP/1.1\r\n{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len())
        .unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer.split(' ').nth(1).unwrap().to_owned()
}

#[test]
fn settings_are_the_same_in_every_encoding() {
    let (agent, folder) = (SingleAgent::start("20s"), Folder::new());
    for content in
        saved_forms(&format!("connect = \"{}, \"\n[run]\nas = \"größer\"\npermits = 0x3\n", agent.address))
    {
        folder.write("c.toml", content);
        let holder = [program_path(), "holder", "x", "--config", "c.toml"];
        let run = folder.output(&[&["run", "x", "--config", "c.toml", "--"], &holder[..]].concat());
        assert!(run.stdout.contains(" größer ") && run.stdout.contains("1 of 3"), "{run:?}");
    }
}

#[test]
fn permissions_and_tokens_are_the_same_in_every_encoding() {
    let permissions = saved_forms("[token.deploy]\nfile = \"token\"\nacquire = [\"größer/*\", \"x \"]\n");
    for (permissions, token) in permissions.into_iter().zip(saved_forms(&format!("{TOKEN}\n"))) {
        let folder = Folder::new();
        // The token is beside the permissions, and not in the working directory.
        folder.write("etc/permissions.toml", permissions);
        folder.write("etc/token", token);
        let (mut agent, _) = folder.agent(&["--permissions", "etc/permissions.toml", "--data-dir", "data"]);
        wait_ready(&mut agent);
        assert_eq!(["größer/1", "x"].map(|name| acquire_with_token(&agent, name)), ["200", "403"]);
        assert!(agent.stderr().contains("ends with a space"), "{}", agent.stderr());
    }
}

#[test]
fn certificates_are_the_same_in_every_encoding() {
    let folder = Folder::new();
    folder.output(&["certs", "init", "--dir", "."]).assert(0, &[]);
    folder.output(&["certs", "issue", "a", "--dir", "."]).assert(0, &[]);
    let tls = ["--tls-ca", "ca.crt", "--tls-cert", "a.crt", "--tls-key", "a.key", "--data-dir", "data"];
    let (mut agent, address) = folder.agent(&tls);
    wait_ready(&mut agent);
    let settings = format!("connect = {address:?}\ntls-ca = 'ca.crt'\ntls-cert = 'a.crt'\ntls-key = 'a.key'");
    folder.write("etc/c.toml", settings);
    // Otherwise the files in the working directory would be used.
    let status =
        || Process::spawn(leasehold(&["status", "--config"]).arg(folder.0.path().join("etc/c.toml"))).wait();
    let files = ["ca.crt", "ca.key", "a.crt", "a.key"];
    for form in 0..saved_forms("").len() {
        for file in files {
            folder.write(&format!("etc/{file}"), &saved_forms(&folder.read(file))[form]);
        }
        status().assert(0, &[]);
        folder.output(&["certs", "show", "etc"]).assert(0, &[]);
        folder.output(&["certs", "issue", "b", "--dir", "etc", "--replace"]).assert(0, &[]);
    }
    let (ca, own) = (folder.read("ca.crt"), folder.read("a.crt"));
    for content in [
        own.replace('\n', "\n    "),
        own.replace('\n', "\\n"),
        format!("\u{feff}{ca}\u{feff}{own}"),
        format!("{}{ca}", own.trim_end()),
    ] {
        folder.write("etc/a.crt", content);
        status().assert(0, &[]);
    }
    // A certificate that is commented out is not trusted.
    folder.write("etc/ca.crt", ca.lines().flat_map(|line| ["# ", line, "\n"]).collect::<String>());
    status().assert(2, &["no line begins with"]);
}

#[test]
fn data_directory_in_a_file_is_relative_to_the_working_directory() {
    let folder = Folder::new();
    folder.write("etc/c.toml", "[agent]\ndata-dir = \"data\"");
    folder.write("etc/data/other", "");
    let (mut agent, _) = folder.agent(&["--config", "etc/c.toml"]);
    wait_ready(&mut agent);
    assert!(folder.0.path().join("data/identity").exists());
    assert!(
        agent.stderr().contains("line 2: data-dir is relative to the working directory"),
        "{}",
        agent.stderr()
    );
}

#[test]
fn file_beyond_its_limit_is_refused_also_if_it_never_ends() {
    let folder = Folder::new();
    let resize = |bytes| File::create(folder.0.path().join("big")).unwrap().set_len(bytes).unwrap();
    for (flag, limit, text) in [
        ("--config", 1 << 20, "1 MiB"),
        ("--permissions", 4 << 20, "4 MiB"),
        ("--http-token-file", 64 << 10, "64 KiB"),
    ] {
        resize(limit + 1);
        folder.agent(&[flag, "big"]).0.wait().assert(2, &[flag, "limit", text]);
        folder.agent(&[flag, "/dev/zero"]).0.wait().assert(2, &[flag, "limit", text]);
        resize(limit);
        folder.agent(&[flag, "big"]).0.wait().assert(2, &[flag, "not a text file"]);
    }
    folder.output(&["certs", "show", "/dev/zero"]).assert(1, &["limit", "1 MiB"]);
    std::os::unix::fs::symlink("/dev/zero", folder.0.path().join("ca.crt")).unwrap();
    folder.output(&["certs", "issue", "a", "--dir", "."]).assert(1, &["ca.crt", "limit"]);
}

#[test]
fn pipe_is_read_unless_it_is_endless_or_has_no_writer() {
    let (agent, folder) = (SingleAgent::start("20s"), Folder::new());
    let shell = |script: &str| {
        let mut shell = command("sh");
        shell.args(["-c", script, program_path(), &agent.address]);
        Process::spawn(shell.current_dir(folder.0.path())).wait()
    };
    shell(r#"echo "connect = '$1'" | "$0" holder x --config /dev/stdin"#).assert(0, &[]);
    shell(r#"true | "$0" holder x --connect $1 --config /dev/stdin"#).assert(0, &[]);
    shell(r#"true | "$0" agent --name a --listen $1 --founder $1 --permissions /dev/stdin"#)
        .assert(2, &["empty pipe"]);
    shell(r#"yes '#' | "$0" holder x --config /dev/stdin"#).assert(2, &["limit"]);
    shell(r#"mkfifo pipe; LEASEHOLD_CONFIG=pipe exec "$0" holder x"#)
        .assert(2, &["LEASEHOLD_CONFIG", "no program writes"]);
}

#[test]
fn mistake_in_toml_names_its_cause() {
    let folder = Folder::new();
    for (line, cause) in [
        (&b"as = \"gr\xf6\xdfer\""[..], "save the file as UTF-8"),
        ("as = \u{201c}a\u{201d}".as_bytes(), "at '\u{201c}' in column 6"),
        ("as\u{a0}= \"a\"".as_bytes(), r"at '\u{a0}' in column 3"),
        (br#"tls-ca = "C:\certs\ca.crt""#, "escaped value"),
        (b"json = false", "duplicate key"),
        (b"as: a", "expected `=`"),
        (b"as = \"a", "expected `\"`"),
        (b"shared = True", "expected `true`"),
        (b"as = 'a'\rttl = '1s'", "carriage return"),
    ] {
        folder.write("c.toml", [b"json = true\n", line].concat());
        for flag in ["--config", "--permissions"] {
            folder.agent(&[flag, "c.toml"]).0.wait().assert(2, &["c.toml", "line 2", cause]);
        }
    }
    folder.write("c.toml", "TTL_MAX = \"1s\"");
    folder.output(&["status", "--config", "c.toml"]).assert(2, &["did you mean \"ttl-max\""]);
}

#[test]
fn mistake_in_toml_does_not_show_a_token() {
    let folder = Folder::new();
    folder.write("p.toml", format!("[token.deploy]\nfile = \"{TOKEN}\n"));
    let output = folder.agent(&["--permissions", "p.toml"]).0.wait();
    output.assert(2, &["line 2", "not valid TOML"]);
    assert!(!output.stderr.contains(TOKEN), "{output:?}");
}

#[test]
fn file_in_another_encoding_is_refused_with_its_cause() {
    let folder = Folder::new();
    folder.output(&["certs", "init", "--dir", "."]).assert(0, &[]);
    let secret = folder.output(&["secret"]).stdout;
    let encodings: [fn(&str) -> Vec<u8>; 2] = [
        |text| text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        |text| format!("\u{feff}{text}").chars().flat_map(|c| u32::from(c).to_le_bytes()).collect(),
    ];

    let cause = ["UTF-32", "UTF-16 without a byte order mark", "as UTF-8"];
    for encode in encodings {
        for (flag, text) in [
            ("--config", "json = true"),
            ("--permissions", "[client.a]"),
            ("--http-token-file", TOKEN),
            ("--secret-file", &secret),
        ] {
            folder.write("file", encode(text));
            folder.agent(&[flag, "file"]).0.wait().assert(2, &cause);
        }
        folder.write("file", encode(&folder.read("ca.crt")));
        folder.output(&["certs", "show", "file"]).assert(1, &cause);
    }
}

#[test]
fn mistake_in_a_token_names_its_cause_and_not_the_token() {
    let folder = Folder::new();
    for (content, cause) in [
        ("\r\n".to_owned(), "is empty"),
        ("short".to_owned(), "only 5 characters"),
        (format!("{TOKEN}\n{TOKEN}\n"), "several lines"),
        (format!("Bearer {TOKEN}"), "a space"),
        (format!("{TOKEN}\u{200b}"), "U+200B"),
    ] {
        folder.write("token", content);
        let output = folder.agent(&["--http-token-file", "token"]).0.wait();
        output.assert(2, &[cause]);
        assert!(!output.stderr.contains(TOKEN));
    }
}

//! `--config`: precedence over and under other settings, and messages about mistakes in the file.

use std::{fs, path::PathBuf};

use tempfile::TempDir;

use crate::{
    harness::{LONG_TTL, Process, free_addresses, leasehold, program_path, wait_for},
    single_agent::SingleAgent,
};

struct ConfigFile(TempDir);

impl ConfigFile {
    fn new(text: &str) -> Self {
        let file = Self(tempfile::tempdir().unwrap());
        fs::write(file.path(), text).unwrap();
        file
    }

    fn path(&self) -> PathBuf {
        self.0.path().join("leasehold.toml")
    }

    fn arg(&self) -> String {
        self.path().to_str().unwrap().to_owned()
    }
}

#[test]
fn the_command_line_precedes_the_environment_and_that_precedes_the_file() {
    let agents = ["line", "environment", "file"].map(|source| {
        let agent = SingleAgent::start("30s");
        // `run` is killed, so its lease stays for a while and shows which agent answers.
        let run = agent.hold("x", source, &[]);
        run.kill();
        agent
    });
    let [line, environment, file] = &agents;
    let config = ConfigFile::new(&format!("connect = {:?}", file.address));
    let source_used = |args: &[&str], variable: Option<&SingleAgent>| {
        let mut command = leasehold(&[&["holder", "x", "--json"], args].concat());
        if let Some(agent) = variable {
            command.env("LEASEHOLD_CONNECT", &agent.address);
        }
        let output = Process::spawn(&mut command).wait();
        assert_eq!(output.code, 0, "{output:?}");
        ["line", "environment", "file"].into_iter().find(|source| output.stdout.contains(source)).unwrap()
    };
    let with_file = ["--config", &config.arg()];
    assert_eq!(source_used(&with_file, None), "file");
    assert_eq!(source_used(&with_file, Some(environment)), "environment");
    let with_both = [&with_file[..], &["--connect", &line.address]].concat();
    assert_eq!(source_used(&with_both, Some(environment)), "line");
    assert_eq!(source_used(&["--connect", &line.address], Some(environment)), "line");
}

#[test]
fn a_file_sets_flags_for_all_commands_or_for_one() {
    let agent = SingleAgent::start("30s");
    let address = &agent.address;
    let config = ConfigFile::new(&format!(
        "connect = [{address:?}, {address:?}]\njson = true\nas = \"for all\"\n\n\
         [run]\nas = \"for run\"\npermits = 3\nttl = \"7s\"\nmetadata = \"m\"\nno-wait = true\n\n\
         [watch]\nsince = 0\n\n[agent]\nname = \"unused\"\n"
    ));
    let output =
        |args: &[&str]| Process::spawn(leasehold(args).env("LEASEHOLD_CONFIG", config.path())).wait();
    let program = program_path();
    let run = output(&["run", "x", "--", program, "holder", "x"]);
    assert_eq!(run.code, 0, "{run:?}");
    let holder: serde_json::Value = serde_json::from_str(run.stdout.trim()).unwrap();
    assert_eq!((&holder["agent"], &holder["metadata"]), (&"for run".into(), &"m".into()), "{holder}");
    assert_eq!((&holder["ttl_ms"], &holder["permits"]), (&7000.into(), &3.into()), "{holder}");
    assert!(run.stderr.contains("\"event\":\"acquired\""), "{}", run.stderr);

    // A flag of the command line replaces a conflicting one of the file.
    let _holder = agent.hold("y", "holder", &[]);
    let run = output(&["run", "y", "--", "true"]);
    assert!(run.code == 75 && run.stderr.contains("--no-wait"), "{run:?}");
    let run = output(&["run", "y", "--wait", "3s", "--", "true"]);
    assert!(run.code == 75 && run.stderr.contains("3s"), "{run:?}");
    let run = output(&["run", "x", "--shared", "--", program, "holder", "x"]);
    assert!(run.stdout.contains("\"mode\":\"shared\""), "{run:?}");
}

#[test]
fn a_file_describes_an_agent() {
    let [address] = free_addresses();
    let config = ConfigFile::new(&format!(
        "[agent]\nname = \"from the file\"\nlisten = {address:?}\nfounder = [{address:?}]\nttl = \"3s\"\n\
         ttl-max = \"3s\"\nprofile = \"fast-lan\"\nquota = [\"leases=1\", \"requests=100\"]\n"
    ));
    let agent =
        Process::spawn(&mut leasehold(&["agent", "--config", &config.arg(), "--name", "from-the-line"]));
    let ready = wait_for("the agent", || Some(agent.stdout()).filter(|stdout| stdout.ends_with('\n')));
    assert!(ready.contains("agent=from-the-line ") && ready.contains(&address), "{ready}");
    let program = program_path();
    let two_leases =
        ["run", "x", "--connect", &address, "--", program, "run", "y", "--connect", &address, "--", "true"];
    let output = Process::spawn(&mut leasehold(&two_leases)).wait();
    assert!(output.code != 0 && output.stderr.contains("`leases`"), "{output:?}");
}

#[test]
fn a_mistake_in_a_file_is_reported_with_its_line() {
    let fail = |text: &str, args: &[&str], expected: &[&str]| {
        let file = ConfigFile::new(text);
        let output = Process::spawn(leasehold(args).args(["--config", &file.arg()])).wait();
        assert_eq!((output.code, output.stdout.as_str()), (2, ""), "{text:?}: {output:?}");
        for part in expected {
            assert!(output.stderr.contains(part), "{text:?}: {part:?} is missing in {}", output.stderr);
        }
    };
    let status: &[&str] = &["status"];
    fail("conect = \"a:1\"", status, &["leasehold.toml, line 1", "\"conect\"", "did you mean \"connect\"?"]);
    fail("\n\nxyzzy = 1", status, &["line 3", "no flag \"xyzzy\"", "--help"]);
    fail("config = \"other\"", status, &["no flag \"config\""]);
    fail("connect = a:1", status, &["line 1", "not valid TOML", "must be quoted"]);
    fail("json = \"yes\"", status, &["json must be true or false"]);
    fail("[agent]\ndata-dir = \"\"", status, &["line 2: data-dir can't be \"\"", "it is empty"]);
    fail("connect = true", status, &["connect must be", "list of texts", "boolean"]);
    fail("connect = []", status, &["at least one"]);
    fail(
        "[run]\nshared = true\npermits = 2",
        &["run", "x"],
        &["permits and shared can't be used together", "remove one"],
    );
    let agent: &[&str] = &["agent", "--name", "a", "--listen", "h:1", "--founder", "h:1"];
    fail("[agent]\nttl = \"10\"", agent, &["line 2", "ttl can't be \"10\"", "no unit", "10s"]);
    fail("[agent]\nprofile = \"lan\"", agent, &["line 2", "profile can't be \"lan\"", "fast-lan"]);
    fail("[watch]\nsince = -1", &["watch", "--connect", "h:1"], &["since can't be \"-1\""]);

    // Mistakes in the settings of other commands are reported, too.
    fail("[run]\ntll = \"1s\"", status, &["line 2", "no flag of `run` \"tll\"", "did you mean \"ttl\"?"]);
    fail("[rnu]\nttl = \"1s\"", status, &["line 1", "\"rnu\"", "did you mean \"run\"?"]);
    fail("[man]", status, &["no command", "\"man\""]);
    fail("[status]\nttl = \"1s\"", status, &["no flag of `status` \"ttl\""]);
    fail("[run]\nttl = 1.5", status, &["ttl must be", "in quotes", "float"]);
    fail("[run]\nttl = [\"1s\"]", status, &["ttl must be", "array"]);
    fail("[run]\nttl = \"10\"", status, &["line 2", "ttl can't be \"10\"", "no unit"]);
    fail("json = true\n[agent]\nprofile = \"lan\"", status, &["line 3", "profile can't be \"lan\""]);
    fail("[watch]\nsince = -1", status, &["since can't be \"-1\""]);
    fail("ttl = \"soon\"", status, &["line 1", "ttl can't be \"soon\""]);

    // Missing flags are reported as without a file.
    fail("json = true", status, &["--connect"]);
    fail("", &["agent", "--name", "a"], &["--listen"]);
    fail("", &["agent", "--name", "a", "--listen", "a:1"], &["--discover", "--founder"]);
}

#[test]
fn a_file_that_cannot_be_read_is_an_error() {
    let missing = Process::spawn(&mut leasehold(&["status", "--config", "/no/such/file"])).wait();
    assert_eq!(missing.code, 2, "{missing:?}");
    assert!(missing.stderr.contains("/no/such/file"), "{}", missing.stderr);
    let directory = Process::spawn(&mut leasehold(&["status", "--config", "/"])).wait();
    assert!(directory.code == 2 && directory.stderr.contains("can't read"), "{directory:?}");
    let man = Process::spawn(&mut leasehold(&["man", "--config", "x"])).wait();
    assert_eq!(man.code, 2, "`man` reads no file: {man:?}");
}

#[test]
fn an_empty_environment_variable_counts_as_not_set() {
    let agent = SingleAgent::start(LONG_TTL);
    let config = ConfigFile::new(&format!("connect = {:?}", agent.address));
    let output = |args: &[&str], connect: &str, file: &str| {
        let mut command = leasehold(args);
        Process::spawn(command.env("LEASEHOLD_CONNECT", connect).env("LEASEHOLD_CONFIG", file)).wait()
    };
    for output in [
        output(&["holder", "x"], "", &config.arg()),
        output(&["holder", "x"], &agent.address, ""),
        output(&["holder", "x", "--connect", &agent.address], "", ""),
    ] {
        assert_eq!((output.code, output.stdout.as_str()), (0, "\"x\" is free\n"), "{output:?}");
    }
    let output = output(&["holder", "x"], "", "");
    assert!(output.code == 2 && output.stderr.contains("--connect"), "{output:?}");
}

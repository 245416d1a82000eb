//! `run` in an interactive shell: the command can read from the terminal, Ctrl-Z and Ctrl-C work as usual, and the jobs
//! of a nested shell end with the lease.

#![cfg(target_os = "linux")]

use std::{
    fs::File,
    io::{Read as _, Write as _},
    path::Path,
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex},
};

use rustix::{
    process::{Pid, Signal, kill_process},
    pty::{OpenptFlags, grantpt, ioctl_tiocgptpeer, openpt, unlockpt},
    termios::tcgetpgrp,
};

use crate::{
    harness::{SHORT_TTL, command, is_alive, parent_of, proc_stat, program_path, report_skipped, wait_for},
    single_agent::SingleAgent,
};

/// A terminal with an interactive shell. Both end when it is dropped.
struct Terminal {
    keyboard: File,
    screen: Arc<Mutex<String>>,
    /// The part of the screen that has been read.
    read: usize,
    shell: Child,
}

impl Terminal {
    /// `None` if this machine has no such shell.
    fn open(agent: &SingleAgent) -> Option<Self> {
        Self::open_with(agent, command("setsid"))
    }

    /// The command line must end with `setsid`, so that the keys can signal only a session of this test.
    fn open_with(agent: &SingleAgent, mut shell: Command) -> Option<Self> {
        // Without `NOCTTY`, this process would get the terminal if it has none, and end with it.
        let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        let keyboard = openpt(flags).unwrap();
        grantpt(&keyboard).unwrap();
        unlockpt(&keyboard).unwrap();
        let terminal = ioctl_tiocgptpeer(&keyboard, flags).unwrap();
        let stream = || Stdio::from(terminal.try_clone().unwrap());
        let bin = Path::new(program_path()).parent().unwrap();
        let path = format!("{}:{}", bin.display(), std::env::var("PATH").unwrap());
        shell.args(["--ctty", "bash", "--norc", "--noprofile", "--noediting", "-i"]);
        shell.env("PATH", path).env("LEASEHOLD_CONNECT", &agent.address).env("PS1", "").env("TERM", "xterm");
        let Ok(shell) = shell.stdin(stream()).stdout(stream()).stderr(stream()).spawn() else {
            report_skipped("`run` at a terminal", "needs setsid and bash");
            return None;
        };
        let keyboard = File::from(keyboard);
        let screen = Arc::new(Mutex::new(String::new()));
        let (mut output, screen_text) = (keyboard.try_clone().unwrap(), screen.clone());
        std::thread::spawn(move || {
            let mut bytes = [0; 4096];
            // This fails when no process has the terminal open any more.
            while let Ok(count @ 1..) = output.read(&mut bytes) {
                screen_text.lock().unwrap().push_str(&String::from_utf8_lossy(&bytes[..count]));
            }
        });
        Some(Self { keyboard, screen, read: 0, shell })
    }

    fn type_keys(&mut self, keys: &str) {
        self.keyboard.write_all(keys.as_bytes()).unwrap();
    }

    /// Waits for a text on the screen, and returns what comes before it.
    #[track_caller]
    fn expect(&mut self, text: &str) -> String {
        let (before, read) = wait_for(text, || {
            let screen = self.screen.lock().unwrap();
            let position = screen[self.read..].find(text)?;
            let before = screen[self.read..self.read + position].to_owned();
            Some((before, self.read + position + text.len()))
        });
        self.read = read;
        before
    }

    /// Waits for a text and a number after it.
    #[track_caller]
    fn expect_number(&mut self, text: &str) -> i32 {
        self.expect(text);
        let number = self.expect("\r\n");
        number.trim().parse().unwrap_or_else(|_| panic!("{number:?}"))
    }

    /// Waits until a job has the terminal. `fg` prints the job before it gives it the terminal, and a Ctrl-C in between
    /// would go to the shell.
    #[track_caller]
    fn expect_job_in_foreground(&self) {
        let shell = i32::try_from(self.shell.id()).unwrap();
        wait_for("a job in the foreground", || {
            (tcgetpgrp(&self.keyboard).unwrap().as_raw_nonzero().get() != shell).then_some(())
        });
    }

    /// Checks that the shell has the terminal.
    #[track_caller]
    fn expect_shell_in_foreground(&mut self) {
        self.type_keys("read word; echo \"re\"\"ad <$word>\"\n");
        self.type_keys("hello\n");
        self.expect("read <hello>");
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let _ = writeln!(std::io::stderr(), "the screen: {}", self.screen.lock().unwrap());
        }
        let _ = self.shell.kill();
        let _ = self.shell.wait();
    }
}

// The terminal echoes what is typed. So the commands below split the words that the tests wait for, as in re""ady.
const RESUME: &str = "fg; echo co\"\"de=$?\n";
const CTRL_C: &str = "\x03";
const CTRL_BACKSLASH: &str = "\x1c";
const CTRL_D: &str = "\x04";
const CTRL_Z: &str = "\x1a";

#[test]
fn the_command_reads_from_the_terminal() {
    let agent = SingleAgent::start("20s");
    let Some(mut terminal) = Terminal::open(&agent) else { return };
    terminal.type_keys("leasehold run x -- sh -c 'echo re\"\"ady; read line; echo \"got <$line>\"'\n");
    terminal.expect("ready");
    terminal.type_keys("a word\n");
    terminal.expect("got <a word>");

    // In a script, no shell takes the terminal back; `run` does.
    terminal
        .type_keys("sh -c 'leasehold run x -- sh -c \"read first\"; read then; echo \"th\"\"en <$then>\"'\n");
    terminal.type_keys("1\n");
    terminal.type_keys("2\n");
    terminal.expect("then <2>");
}

#[test]
fn ctrl_z_stops_the_command_and_fg_resumes_it() {
    let agent = SingleAgent::start("20s");
    let Some(mut terminal) = Terminal::open(&agent) else { return };
    // A command that reads from the terminal.
    terminal.type_keys("leasehold run x -- cat\n");
    terminal.type_keys("one\n");
    terminal.expect("one\r\none\r\n");
    terminal.type_keys(CTRL_Z);
    terminal.expect("Stopped");
    terminal.expect("\r\n");
    terminal.type_keys("fg\n");
    terminal.expect("leasehold run x -- cat\r\n");
    terminal.type_keys("two\n");
    terminal.expect("two\r\ntwo\r\n");
    terminal.type_keys(CTRL_C);
    terminal.expect_script_stopped(130);

    // A command that doesn't. It uses `exec` because a shell that is stopped while it forks may lose a Ctrl-C.
    terminal.type_keys("leasehold run x -- sh -c 'echo re\"\"ady; exec sleep 600'\n");
    terminal.expect("ready");
    terminal.type_keys(CTRL_Z);
    terminal.expect("Stopped");
    terminal.expect("\r\n");
    terminal.type_keys("fg\n");
    terminal.expect("leasehold run x -- sh");
    terminal.expect_job_in_foreground();
    terminal.type_keys(CTRL_C);
    terminal.expect_script_stopped(130);
}

#[test]
fn a_background_command_waits_for_the_terminal() {
    let agent = SingleAgent::start("20s");
    let Some(mut terminal) = Terminal::open(&agent) else { return };
    terminal.type_keys("leasehold run x -- cat &\n");
    wait_for("the job to stop", || {
        terminal.type_keys("jobs\n");
        terminal.screen.lock().unwrap()[terminal.read..].contains("Stopped").then_some(())
    });
    terminal.type_keys("echo al\"\"l\n");
    terminal.expect("all\r\n");
    terminal.type_keys(RESUME);
    terminal.expect("leasehold run x -- cat\r\n");
    terminal.type_keys("three\n");
    terminal.expect("three\r\nthree\r\n");
    terminal.type_keys(CTRL_D);
    assert_eq!(terminal.expect_number("code="), 0);
    terminal.expect_shell_in_foreground();
}

#[test]
fn the_jobs_of_a_nested_shell_end_with_the_lease() {
    let agent = SingleAgent::start(SHORT_TTL);
    let Some(mut terminal) = Terminal::open(&agent) else { return };
    terminal.type_keys("leasehold run x -- bash --norc --noprofile --noediting -i\n");
    // The nested shell and its job have process groups of their own.
    terminal.type_keys("echo ne\"\"sted=$$; set -m; sleep 600 & echo jo\"\"b=$!\n");
    let nested = terminal.expect_number("nested=");
    let job = terminal.expect_number("job=");
    assert!(is_alive(nested) && is_alive(job));
    let guard = parent_of(nested);
    let run = parent_of(guard);
    // If `run` has failed, the outer shell has answered, and this is the process that has started the tests.
    assert_eq!(parent_of(run), i32::try_from(terminal.shell.id()).unwrap());
    // A nested shell that began to read only after the kill would exit, and take the terminal from the outer one.
    wait_for("the nested shell to read", || (proc_stat(nested).unwrap()[0] == "S").then_some(()));
    kill_process(Pid::from_raw(run).unwrap(), Signal::KILL).unwrap();
    wait_for("the end of all", || [nested, job, guard].iter().all(|&pid| !is_alive(pid)).then_some(()));
    terminal.expect_shell_in_foreground();
}

#[test]
fn the_terminal_shows_the_queue_and_colours() {
    let agent = SingleAgent::start("20s");
    let _holder = agent.hold("x", "holder", &[]);
    let first = agent.queue("x", "first", &[]);
    let Some(mut terminal) = Terminal::open(&agent) else { return };
    terminal.type_keys("leasehold run x -- true\n");
    terminal.expect("waiting for \"x\", held by holder since ");
    terminal.expect(": position 2 of 2");
    first.signal(Signal::TERM);
    terminal.expect(": position 1 of 1");
    terminal.type_keys(CTRL_C);
    terminal.expect_script_stopped(130);
    terminal.type_keys("leasehold leases\n");
    terminal.expect("\x1b[1mNAME");
    terminal.type_keys("NO_COLOR=1 leasehold leases; echo do\"\"ne\n");
    assert!(!terminal.expect("done").contains("\x1b[1m"));
}

impl Terminal {
    /// Starts a script with this step and a later one.
    fn start_script(&mut self, shell: &str, step: &str) {
        self.type_keys(&format!("ulimit -c 0; {shell} -c '{step}; echo ne\"\"xt=$?'\n"));
    }

    /// Waits until the job has ended with this code, and checks that no later step of its script has run.
    #[track_caller]
    fn expect_script_stopped(&mut self, code: i32) {
        let shell = i32::try_from(self.shell.id()).unwrap();
        wait_for("the shell in the foreground", || {
            (tcgetpgrp(&self.keyboard).unwrap().as_raw_nonzero().get() == shell).then_some(())
        });
        self.type_keys("echo co\"\"de=$?\n");
        let screen = self.expect("code=");
        assert!(!screen.contains("next="), "the script went on: {screen}");
        assert_eq!(self.expect("\r\n"), code.to_string());
    }
}

#[test]
fn ctrl_c_stops_the_script_while_run_waits() {
    let agent = SingleAgent::start("20s");
    let _holder = agent.hold("x", "holder", &[]);
    let Some(mut terminal) = Terminal::open(&agent) else { return };
    terminal.start_script("bash", "leasehold run x -- true");
    agent.wait_for_waiters("x", 1);
    terminal.type_keys(CTRL_C);
    terminal.expect_script_stopped(130);
    agent.wait_for_waiters("x", 0);
}

#[test]
fn ctrl_c_stops_the_script_while_the_command_runs() {
    let agent = SingleAgent::start("20s");
    let Some(mut terminal) = Terminal::open(&agent) else { return };
    for script in ["", "trap \\\"exit 130\\\" INT;"] {
        let command = format!("sh -c \"{script} echo re\"\"ady; while :; do sleep 0.05; done\"");
        terminal.start_script("bash", &format!("leasehold run x -- {command}"));
        terminal.expect("ready");
        terminal.type_keys(CTRL_C);
        terminal.expect_script_stopped(130);
        assert_eq!(agent.json(&["holder", "x"])["held"], false);
    }
}

/// Then the terminal sends the signal only to the command.
#[test]
fn keys_stop_the_script_while_the_command_has_the_terminal() {
    let agent = SingleAgent::start("20s");
    let Some(mut terminal) = Terminal::open(&agent) else { return };
    let (single, nested) = ("leasehold run x -- cat", "leasehold run y -- leasehold run x -- cat");
    let mut cases =
        vec![("bash", single, CTRL_C, 130), ("sh", single, CTRL_C, 130), ("bash", nested, CTRL_C, 130)];
    // bash ignores SIGQUIT.
    if command("dash").args(["-c", ":"]).status().is_ok() {
        cases.push(("dash", single, CTRL_BACKSLASH, 131));
    }
    for (shell, step, key, code) in cases {
        terminal.start_script(shell, step);
        terminal.type_keys("one\n");
        terminal.expect("one\r\none\r\n");
        terminal.type_keys(key);
        terminal.expect_script_stopped(code);
        assert_eq!(agent.json(&["holder", "x"])["held"], false);
    }
}

#[test]
fn script_goes_on_if_the_command_chooses_its_exit_code() {
    let agent = SingleAgent::start("20s");
    let Some(mut terminal) = Terminal::open(&agent) else { return };
    let command = "sh -c \"trap \\\"exit 3\\\" INT; echo re\"\"ady; while :; do sleep 0.05; done\"";
    terminal.start_script("bash", &format!("leasehold run x -- {command}"));
    terminal.expect("ready");
    terminal.type_keys(CTRL_C);
    assert_eq!(terminal.expect_number("next="), 3);
    // Nobody has pressed Ctrl-C.
    terminal.start_script("bash", "leasehold run x -- sh -c \"read line; exit 130\"");
    terminal.type_keys("one\n");
    assert_eq!(terminal.expect_number("next="), 130);
}

/// For scripts: prints whether the script has the terminal, without an attempt to use it.
const PLACE: &str =
    r#"place() { set -- $(cat /proc/$$/stat); [ $5 = $8 ] && echo foreground || echo background; }"#;

/// Returns the command that runs this script.
fn script(agent: &SingleAgent, name: &str, text: &str) -> String {
    let path = agent.path(name);
    std::fs::write(&path, format!("{PLACE}\n{text}\n")).unwrap();
    format!("bash {}", path.display())
}

#[test]
fn command_starts_with_the_terminal_only_if_run_is_a_job_of_its_own() {
    let agent = SingleAgent::start("20s");
    let Some(mut terminal) = Terminal::open(&agent) else { return };
    let command = script(&agent, "command", "echo place=$(place)");
    for (line, place) in [
        ("leasehold run x -- COMMAND", "foreground"),
        ("bash -c 'set -m; leasehold run x -- COMMAND; :'", "foreground"),
        ("bash -c 'leasehold run x -- COMMAND; :'", "background"),
        ("leasehold run x -- COMMAND | cat", "background"),
        ("leasehold run x -- COMMAND </dev/null", "background"),
        ("leasehold run x -- COMMAND & wait", "background"),
        ("leasehold run x --forward-signals command -- COMMAND", "background"),
    ] {
        terminal.type_keys(&format!("{}\n", line.replace("COMMAND", &command)));
        terminal.expect("place=");
        assert_eq!(terminal.expect("\r\n"), place, "{line}");
        terminal.expect_shell_in_foreground();
    }
}

#[test]
fn ctrl_z_stops_the_job_whatever_the_command_does_with_it_and_fg_returns_the_terminal() {
    let agent = SingleAgent::start("20s");
    let Some(mut terminal) = Terminal::open(&agent) else { return };
    let go = agent.path("go");
    // `top` stops itself with SIGSTOP.
    for handler in ["-", "''", "'trap \"\" TSTP; kill -STOP $$'"] {
        // bash runs a handler during `wait`, but not while a stopped `sleep` is in its foreground.
        let wait =
            format!("until [ -e {} ] && [ $(place) = foreground ]; do sleep 0.05 & wait; done", go.display());
        let command = script(&agent, "command", &format!("trap {handler} TSTP; echo pid=$$; {wait}; wait"));
        terminal.type_keys(&format!("leasehold run x -- {command}\n"));
        let stat = format!("/proc/{}/stat", terminal.expect_number("pid="));
        terminal.type_keys(CTRL_Z);
        terminal.expect("Stopped");
        if handler != "''" {
            wait_for("the command to stop", || std::fs::read_to_string(&stat).unwrap().find(") T "));
        }

        terminal.type_keys(&format!("touch {}; {RESUME}", go.display()));
        assert_eq!(terminal.expect_number("code="), 0, "{handler}");
        std::fs::remove_file(&go).unwrap();
    }
}

#[test]
fn pager_keeps_the_terminal() {
    if command("less").arg("--version").output().is_err() {
        return report_skipped("`run` before a pager", "needs less");
    }
    let agent = SingleAgent::start("20s");
    let Some(mut terminal) = Terminal::open(&agent) else { return };
    terminal.type_keys("leasehold run x -- seq -f line-%g 1000000 | LESS= less; echo co\"\"de=$?\n");
    terminal.expect("line-2");
    terminal.type_keys("500g");
    terminal.expect("line-501");
    terminal.type_keys("q");
    assert_eq!(terminal.expect_number("code="), 0);
}

#[test]
fn ctrl_c_reaches_two_runs_of_one_script() {
    let agent = SingleAgent::start("20s");
    let Some(mut terminal) = Terminal::open(&agent) else { return };
    let command = script(&agent, "command", "echo ready; exec sleep 600");
    // A script's background jobs would ignore SIGINT, and read from /dev/null.
    let first = format!("env --default-signal=INT leasehold run x -- {command} </dev/tty");
    terminal.start_script("bash", &format!("{first} & leasehold run y -- {command}"));
    terminal.expect("ready");
    terminal.expect("ready");

    terminal.type_keys(CTRL_C);
    terminal.expect_script_stopped(130);
    for name in ["x", "y"] {
        wait_for("the release", || (agent.json(&["holder", name])["held"] == false).then_some(()));
    }
}

#[test]
fn lost_lease_ends_a_command_that_has_the_terminal() {
    let agent = SingleAgent::start("20s");
    let Some(mut terminal) = Terminal::open(&agent) else { return };
    let command = script(&agent, "command", "trap '' TERM; echo place=$(place); exec sleep 600");
    // With `tostop`, the message about the loss must not stop `run`.
    terminal
        .type_keys(&format!("stty tostop; leasehold run x --grace 500ms -- {command}; echo co\"\"de=$?\n"));
    terminal.expect("place=foreground");

    agent.output(&["revoke", "x", "--reason", "maintenance"]).assert(0, &[]);
    terminal.expect("maintenance");
    assert_eq!(terminal.expect_number("code="), 76);
    terminal.expect_shell_in_foreground();
}

#[test]
fn ctrl_c_reaches_a_command_that_has_become_a_daemon() {
    let agent = SingleAgent::start("20s");
    let Some(mut terminal) = Terminal::open(&agent) else { return };
    let command = script(
        &agent,
        "command",
        "setsid --fork bash -c 'trap \"exit 3\" INT; while :; do sleep 0.05; done'",
    );
    terminal.type_keys(&format!("leasehold run x -- {command}\n"));
    terminal.expect("keeps the lease and waits");
    terminal.type_keys(CTRL_C);
    terminal.expect_shell_in_foreground();
}

#[test]
fn ctrl_c_in_a_container_reaches_its_script_and_no_other_session() {
    let flags = ["--pid", "--kill-child", "--mount-proc"];
    if !command("unshare").args(flags).arg("true").output().is_ok_and(|output| output.status.success()) {
        return report_skipped("`run` at the terminal of a container", "needs root and unshare");
    }
    let agent = SingleAgent::start("20s");
    let mut container = command("unshare");
    container.args(flags).arg("setsid");
    let Some(mut terminal) = Terminal::open_with(&agent, container) else { return };

    // Until the other process has its own session, Ctrl-C would reach it.
    let steps = "trap 'echo interrupted' INT
        env --default-signal=INT setsid sleep 600 &
        until grep -qx sleep /proc/$!/comm; do sleep 0.01; done
        leasehold run x -- cat
        kill $!; wait $!; echo other=$?";
    terminal.type_keys(&format!("exec {}\n", script(&agent, "entrypoint", steps)));
    terminal.type_keys("one\n");
    terminal.expect("one\r\none\r\n");
    terminal.type_keys(CTRL_C);

    assert!(terminal.expect("other=").contains("interrupted"));
    assert_eq!(terminal.expect("\r\n"), "143");
}

#[test]
fn revoke_asks_before_a_watchdog_can_kill() {
    let agent = SingleAgent::start("60s");
    let Some(mut terminal) = Terminal::open(&agent) else { return };
    let ask = |terminal: &mut Terminal, holder: &str| {
        terminal.type_keys("leasehold revoke x --reason r; echo co\"\"de=$?\n");
        terminal.expect(&format!("warning: {holder} has a watchdog"));
        terminal.expect("[y/N]");
    };
    let first = agent.hold("x", "first", &[]);
    ask(&mut terminal, "first");
    terminal.type_keys("\n");
    assert_eq!(terminal.expect_number("code="), 1);
    assert_eq!(agent.json(&["holder", "x"])["revoked"], false);

    // The answer is not for a holder that has come since the question.
    ask(&mut terminal, "first");
    first.signal(Signal::TERM);
    let second = agent.hold("x", "second", &[]);
    terminal.type_keys("y\n");
    terminal.expect("has another holder by now");
    assert_eq!(terminal.expect_number("code="), 1);

    ask(&mut terminal, "second");
    terminal.type_keys("y\n");
    assert_eq!((terminal.expect_number("code="), second.wait().code), (0, 76));

    let third = agent.hold("x", "third", &[]);
    terminal.type_keys("leasehold revoke x --reason r --yes; echo co\"\"de=$?\n");
    assert_eq!((terminal.expect_number("code="), third.wait().code), (0, 76));
}

//! Starts processes and clusters for the tests, and ends them with the test.

use std::{
    ffi::OsStr,
    fmt::Debug,
    fs::{self, File},
    io::{self, Write as _},
    net::TcpListener,
    os::unix::process::ExitStatusExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{
        LazyLock, Once,
        atomic::{AtomicU8, Ordering},
    },
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use serde_json::Value;
use tempfile::TempDir;
use tokio::signal::unix::SignalKind;

/// Long enough for anything that should happen, on a slow machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(40);

/// For leases that must not expire, however busy the machine is.
pub(crate) const LONG_TTL: &str = "60s";

/// For tests that wait for an expiry, or for longer than a ttl. `run` keeps such a lease through a stall of 1.6 s.
pub(crate) const SHORT_TTL: &str = "4s";

/// For the agents of a new cluster: it needn't wait for the leases of an earlier one, so tests are faster.
pub(crate) const NO_EARLIER_CLUSTER: [&str; 1] = ["--danger-holders-gone"];

/// The path of the program under test. `.ci/run` names the program as it ships in `LEASEHOLD_PROGRAM`.
pub(crate) fn program_path() -> &'static str {
    static NAMED: LazyLock<Option<String>> = LazyLock::new(|| std::env::var("LEASEHOLD_PROGRAM").ok());
    NAMED.as_deref().unwrap_or(env!("CARGO_BIN_EXE_leasehold"))
}

/// The program under test.
pub(crate) fn leasehold<S: AsRef<OsStr>>(args: &[S]) -> Command {
    let mut command = command(program_path());
    command.args(args);
    command
}

/// Any program, without the settings that the tests' own environment may have.
pub(crate) fn command(program: impl AsRef<OsStr>) -> Command {
    static RESET_SIGNALS: Once = Once::new();
    RESET_SIGNALS.call_once(reset_ignored_signals);
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("LEASEHOLD_") || name == "NO_COLOR" || name == "RUST_LOG" {
            command.env_remove(name);
        }
    }
    command.env("LEASEHOLD_LOCAL_DIR", private_directory()).env("TZ", "UTC");
    command
}

/// The directory with the default secret, which the clients in this process use, too.
fn private_directory() -> PathBuf {
    let chosen = std::env::var_os("LEASEHOLD_LOCAL_DIR");
    chosen.unwrap_or_else(|| panic!("run the tests with cargo, or set LEASEHOLD_LOCAL_DIR")).into()
}

/// For a process of another user or directory. An agent must have created it.
pub(crate) fn default_secret() -> String {
    fs::read_to_string(private_directory().join("default-secret")).unwrap()
}

/// Gives ignored signals their default action back in the processes that the tests start. Signals are ignored under
/// `nohup`, and SIGINT in the background jobs of a script (`cargo test &`).
fn reset_ignored_signals() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let context = runtime.enter();
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    for signal in
        [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::USR1, Signal::USR2, Signal::CHILD]
    {
        if signal_mask(&status, "SigIgn:").is_some_and(|ignored| ignored & signal_bit(signal) != 0) {
            // A handler of this process becomes the default action in a child.
            drop(tokio::signal::unix::signal(SignalKind::from_raw(signal.as_raw())).unwrap());
        }
    }
    drop(context);
    // The first test may be an async one, where dropping a runtime panics.
    runtime.shutdown_background();
}

/// A mask of signals in `/proc/<pid>/status`.
pub(crate) fn signal_mask(status: &str, key: &str) -> Option<u64> {
    let mask = status.lines().find_map(|line| line.strip_prefix(key))?;
    u64::from_str_radix(mask.trim(), 16).ok()
}

/// A signal's bit in such a mask.
pub(crate) fn signal_bit(signal: Signal) -> u64 {
    1 << (signal.as_raw() - 1)
}

/// Reports a skipped test on the real standard error. The test harness shows what a test prints only when it fails.
pub(crate) fn report_skipped(test: &str, reason: &str) {
    let _ = writeln!(io::stderr(), "\n*** SKIPPED: {test}: {reason} ***");
}

/// Whether an outside program is installed. Otherwise it reports the test as skipped.
pub(crate) fn has_tool(test: &str, tool: &str) -> bool {
    let is_installed = command(tool).arg("--version").output().is_ok();
    if !is_installed {
        report_skipped(test, &format!("needs {tool}"));
    }
    is_installed
}

/// Polls until the closure returns something. It pauses longer after a slow poll, such as one that starts a process, which would
/// take the processor from what it waits for.
#[track_caller]
pub(crate) fn wait_for<T>(what: impl Debug, mut poll: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        let poll_start = Instant::now();
        if let Some(found) = poll() {
            return found;
        }
        assert!(start.elapsed() < TIMEOUT, "timed out waiting for {what:?}");
        pause((4 * poll_start.elapsed()).clamp(Duration::from_millis(10), Duration::from_millis(400)));
    }
}

/// Lets this much time pass.
pub(crate) fn pause(duration: Duration) {
    std::thread::sleep(duration);
}

/// A process whose output goes to files. Killed when dropped.
pub(crate) struct Process {
    child: Child,
    dir: TempDir,
}

/// How a process ended.
#[derive(Debug)]
pub(crate) struct Output {
    /// The exit code, or 128 plus the number of the signal that ended the process.
    pub(crate) code: i32,
    /// The signal that ended the process.
    pub(crate) signal: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl Process {
    pub(crate) fn spawn(command: &mut Command) -> Self {
        Self::spawn_with(command, None, None)
    }

    /// Like [`spawn`](Self::spawn), with other streams for standard output or standard error.
    pub(crate) fn spawn_with(command: &mut Command, stdout: Option<Stdio>, stderr: Option<Stdio>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let file = |name| Stdio::from(File::create(dir.path().join(name)).unwrap());
        let (stdout_file, stderr_file) = (file("stdout"), file("stderr"));
        command.stdin(Stdio::null());
        command.stdout(stdout.unwrap_or(stdout_file)).stderr(stderr.unwrap_or(stderr_file));
        let child = command.spawn().unwrap();
        Self { child, dir }
    }

    pub(crate) fn pid(&self) -> i32 {
        self.child.id().cast_signed()
    }

    /// The output so far.
    pub(crate) fn stdout(&self) -> String {
        fs::read_to_string(self.dir.path().join("stdout")).unwrap()
    }

    pub(crate) fn stderr(&self) -> String {
        fs::read_to_string(self.dir.path().join("stderr")).unwrap()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        send_signal(self.pid(), signal);
    }

    pub(crate) fn is_running(&mut self) -> bool {
        self.child.try_wait().unwrap().is_none()
    }

    /// Waits until the process ends.
    #[track_caller]
    pub(crate) fn wait(self) -> Output {
        self.wait_at_most(TIMEOUT)
    }

    #[track_caller]
    pub(crate) fn wait_at_most(mut self, limit: Duration) -> Output {
        let start = Instant::now();
        loop {
            if let Some(status) = self.child.try_wait().unwrap() {
                let code = status.code().unwrap_or_else(|| 128 + status.signal().unwrap());
                return Output {
                    code,
                    signal: status.signal(),
                    stdout: self.stdout(),
                    stderr: self.stderr(),
                };
            }
            assert!(start.elapsed() < limit, "still running: {}{}", self.stdout(), self.stderr());
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Sends SIGKILL.
    pub(crate) fn kill(self) {
        self.signal(Signal::KILL);
        assert_eq!(self.wait().code, 128 + 9);
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Whether a process is alive that is not a child of the test.
pub(crate) fn is_alive(pid: i32) -> bool {
    // Read first, because a zombie can disappear between the two.
    let is_zombie = proc_stat(pid).is_some_and(|fields| matches!(&*fields[0], "Z" | "X"));
    !is_zombie && test_kill_process(Pid::from_raw(pid).unwrap()).is_ok()
}

/// Waits until a stop has taken effect. Until one thread of the process has seen that signal, the others go on.
pub(crate) fn send_signal(pid: i32, signal: Signal) {
    kill_process(Pid::from_raw(pid).unwrap(), signal).unwrap();
    wait_for_effect(pid, signal);
}

/// The same for a process that may have ended.
#[cfg(target_os = "linux")]
pub(crate) fn send_signal_if_alive(pid: i32, signal: Signal) {
    let _ = kill_process(Pid::from_raw(pid).unwrap(), signal);
    wait_for_effect(pid, signal);
}

fn wait_for_effect(pid: i32, signal: Signal) {
    if signal == Signal::STOP {
        let has_stopped = || proc_stat(pid).is_none_or(|fields| matches!(&*fields[0], "T" | "Z" | "X"));
        wait_for("the process to stop", || has_stopped().then_some(()));
    }
}

/// The fields of `/proc/<pid>/stat` after the name: state, parent, process group, session, and so on.
pub(crate) fn proc_stat(pid: i32) -> Option<Vec<String>> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    Some(stat.rsplit_once(") ")?.1.split_whitespace().map(str::to_owned).collect())
}

pub(crate) fn parent_of(pid: i32) -> i32 {
    proc_stat(pid).unwrap()[1].parse().unwrap()
}

/// Addresses that nobody listens on, for the agents of a test.
///
/// Each call has a loopback address of its own, so that tests don't take each other's ports, in this process or in another
/// run of the tests.
pub(crate) fn free_addresses<const N: usize>() -> [String; N] {
    static CALLS: AtomicU8 = AtomicU8::new(1);
    let host = if cfg!(target_os = "linux") {
        let (pid, call) = (std::process::id(), CALLS.fetch_add(1, Ordering::Relaxed));
        format!("127.{}.{}.{call}", 10 + pid % 200, pid / 200 % 256)
    } else {
        "127.0.0.1".to_owned()
    };
    let listeners: [TcpListener; N] =
        std::array::from_fn(|_| TcpListener::bind(format!("{host}:0")).unwrap());
    listeners.map(|listener| listener.local_addr().unwrap().to_string())
}

/// The token of the grant after this one: the next double above each rounding of it.
pub(crate) fn token_after(token: u64) -> u64 {
    let nearest = token as f64;
    let rounded_up = if (nearest as u64) < token { nearest.next_up() } else { nearest };
    rounded_up.next_up() as u64
}

/// The JSON objects that were printed so far, one per line.
pub(crate) fn json_lines(text: &str) -> Vec<Value> {
    let complete = text.rsplit_once('\n').map_or("", |(complete, _)| complete);
    complete.lines().map(|line| serde_json::from_str(line).unwrap_or_else(|_| panic!("{line}"))).collect()
}

/// Agents with data directories, each in a process of its own.
pub(crate) struct Cluster {
    addresses: Vec<String>,
    agents: Vec<Option<Process>>,
    /// Further flags of each agent.
    flags: Vec<Vec<String>>,
    ttl: &'static str,
    /// The memory that each agent may allocate, in KiB.
    memory_max: Option<u64>,
    dir: TempDir,
}

impl Cluster {
    /// A cluster of three that is ready.
    pub(crate) fn start(ttl: &'static str) -> Self {
        Self::start_with_memory(ttl, None)
    }

    /// A cluster of one, for tests that treat all agents alike.
    pub(crate) fn start_one(ttl: &'static str) -> Self {
        Self::start_at(&free_addresses::<1>(), ttl, None)
    }

    pub(crate) fn start_with_memory(ttl: &'static str, memory_max: Option<u64>) -> Self {
        Self::start_at(&free_addresses::<3>(), ttl, memory_max)
    }

    fn start_at(addresses: &[String], ttl: &'static str, memory_max: Option<u64>) -> Self {
        let mut cluster = Self::stopped(addresses, ttl);
        cluster.memory_max = memory_max;
        cluster.start_all();
        cluster
    }

    /// A cluster whose agents don't run yet.
    pub(crate) fn stopped(addresses: &[String], ttl: &'static str) -> Self {
        Self {
            addresses: addresses.to_vec(),
            agents: addresses.iter().map(|_| None).collect(),
            flags: vec![Vec::new(); addresses.len()],
            ttl,
            memory_max: None,
            dir: tempfile::tempdir().unwrap(),
        }
    }

    /// Gives an agent these flags from its next start on.
    pub(crate) fn add_flags<S: ToString>(&mut self, index: usize, flags: &[S]) {
        self.flags[index].extend(flags.iter().map(S::to_string));
    }

    pub(crate) fn start_all(&mut self) {
        (0..self.agents.len()).for_each(|index| self.spawn_agent(index));
        (0..self.agents.len()).for_each(|index| self.wait_ready(index));
    }

    /// Starts an agent, and doesn't wait until it is ready.
    pub(crate) fn spawn_agent(&mut self, index: usize) {
        let data_dir = self.dir.path().join(index.to_string());
        let name = format!("agent-{index}");
        let founders = self.addresses.join(",");
        let mut agent = match self.memory_max {
            None => leasehold::<&str>(&[]),
            Some(kib) => {
                let mut shell = command("sh");
                shell.args(["-c", &format!("ulimit -d {kib} && exec \"$0\" \"$@\"")]);
                shell.arg(program_path());
                shell
            }
        };
        agent.args(["agent", "--name", &name, "--listen", &self.addresses[index], "--founder", &founders]);
        agent.args(&self.flags[index]);
        self.agents[index] = Some(Process::spawn(
            agent.args(NO_EARLIER_CLUSTER).args(["--ttl", self.ttl, "--data-dir"]).arg(data_dir),
        ));
    }

    fn wait_ready(&self, index: usize) {
        let agent = self.agents[index].as_ref().unwrap();
        let ready = format!("ready agent=agent-{index} ");
        wait_for(&ready, || agent.stdout().starts_with(&ready).then_some(()));
    }

    pub(crate) fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// Removes the data directory of an agent that was killed.
    pub(crate) fn wipe(&self, index: usize) {
        fs::remove_dir_all(self.path(&index.to_string())).unwrap();
    }

    pub(crate) fn restart(&mut self, index: usize) {
        self.spawn_agent(index);
        self.wait_ready(index);
    }

    /// The log of a running agent.
    pub(crate) fn log(&self, index: usize) -> String {
        self.agents[index].as_ref().unwrap().stderr()
    }

    pub(crate) fn kill(&mut self, index: usize) {
        self.agents[index].take().unwrap().kill();
    }

    pub(crate) fn kill_all(&mut self) {
        (0..self.agents.len()).for_each(|index| self.kill(index));
    }

    pub(crate) fn signal(&self, index: usize, signal: Signal) {
        self.agents[index].as_ref().unwrap().signal(signal);
    }

    pub(crate) fn signal_all(&self, signal: Signal) {
        (0..self.agents.len()).for_each(|index| self.signal(index, signal));
    }

    /// An agent's process, which is no longer part of the cluster.
    pub(crate) fn take(&mut self, index: usize) -> Process {
        self.agents[index].take().unwrap()
    }

    /// A path in the cluster's temporary directory.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// A command that connects to this cluster.
    pub(crate) fn command<S: AsRef<OsStr>>(&self, args: &[S]) -> Command {
        let mut command = leasehold(args);
        command.env("LEASEHOLD_CONNECT", self.addresses.join(","));
        command
    }

    /// Runs a command until it ends.
    pub(crate) fn output(&self, args: &[&str]) -> Output {
        Process::spawn(&mut self.command(args)).wait()
    }

    /// The objects that a query prints with `--json`.
    pub(crate) fn json(&self, args: &[&str]) -> Vec<Value> {
        let output = self.output(&[args, &["--json"]].concat());
        assert_eq!(output.code, 0, "{args:?}: {}", output.stderr);
        json_lines(&output.stdout)
    }

    /// The status of every agent, also if the cluster has no leader.
    pub(crate) fn statuses(&self) -> Vec<Value> {
        json_lines(&self.output(&["status", "--json"]).stdout)
    }

    pub(crate) fn holder(&self, name: &str) -> Value {
        self.json(&["holder", name]).remove(0)
    }

    #[track_caller]
    pub(crate) fn wait_for_waiters(&self, name: &str, count: u64) {
        wait_for(format!("{count} waiters for {name}"), || {
            (self.holder(name)["waiters"] == count).then_some(())
        });
    }

    /// The index of the leader, once there is one.
    pub(crate) fn leader(&self) -> usize {
        wait_for("a leader", || {
            let agents = self.statuses();
            let leader =
                agents.iter().find(|agent| agent["role"] == "leader" && agent["has_quorum"] == true)?;
            self.addresses.iter().position(|address| leader["address"] == **address)
        })
    }

    /// A `run` whose command writes its process id and its token to a file, and then runs until it is ended.
    pub(crate) fn run(&self, name: &str, file: &str, options: &[&str]) -> Run {
        let file = self.path(file);
        // `sleep` is in the background because a shell handles signals only between commands.
        let script = "echo $$ $LEASEHOLD_TOKEN > $FILE.new; mv $FILE.new $FILE; sleep 600 & wait";
        let mut command = self.command(&["run", name]);
        command.args(options).args(["--", "sh", "-c", script]).env("FILE", &file);
        Run { process: Process::spawn(&mut command), file }
    }
}

impl Drop for Cluster {
    /// Shows the state of the agents if the test fails, because their logs are removed with it.
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        for (index, agent) in self.agents.iter_mut().enumerate() {
            let Some(agent) = agent else { continue };
            println!("agent-{index}, exit status {:?}:\n{}", agent.child.try_wait(), agent.stderr());
        }
        if let Ok(status) = self.command(&["status", "--json"]).output() {
            println!("{}", String::from_utf8_lossy(&status.stdout));
        }
    }
}

/// See [`Cluster::run`].
pub(crate) struct Run {
    pub(crate) process: Process,
    file: PathBuf,
}

impl Run {
    /// The command's process id and token, if it has started.
    pub(crate) fn started(&self) -> Option<(i32, u64)> {
        read_pid_and_token(&self.file)
    }

    /// The same, once the command has started.
    #[track_caller]
    pub(crate) fn wait_started(&self) -> (i32, u64) {
        wait_for("the command to start", || self.started())
    }
}

fn read_pid_and_token(file: &Path) -> Option<(i32, u64)> {
    let text = fs::read_to_string(file).ok()?;
    let (pid, token) = text.trim().split_once(' ')?;
    Some((pid.parse().unwrap(), token.parse().unwrap()))
}

/// Kills a process that is not a child of the test, when dropped.
pub(crate) struct Orphan(pub(crate) i32);

impl Drop for Orphan {
    fn drop(&mut self) {
        if is_alive(self.0) {
            let _ = kill_process(Pid::from_raw(self.0).unwrap(), Signal::KILL);
        }
    }
}

impl Output {
    /// Checks the exit code, and that standard error contains these texts.
    #[track_caller]
    pub(crate) fn assert(&self, code: i32, expected: &[&str]) {
        assert_eq!(self.code, code, "{self:?}");
        for text in expected {
            assert!(self.stderr.contains(text), "{text:?} is missing in {}", self.stderr);
        }
    }
}

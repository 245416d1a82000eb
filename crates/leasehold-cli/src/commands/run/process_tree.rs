//! The command and all its descendants. All of them must be gone before the lease ends.
//!
//! # Finding descendants
//!
//! One call signals a whole process group, but a process can leave its group: daemons do (`setsid`), and so do the jobs
//! of an interactive shell. And when a parent ends, its children normally become children of process 1, which hides
//! where they came from.
//!
//! On Linux, the guard is therefore a *subreaper*: orphans among its descendants become its own children. So it can
//! find every descendant in `/proc`. `run` is a subreaper as well, in case the guard is killed. On other systems, only
//! the process group is reached.
//!
//! # Killing descendants
//!
//! A list of processes is out of date as soon as it is read, because they may fork. So killing is repeated until no new
//! process is found. A killed process can't fork any more, and the next scan finds what it had forked before.
//!
//! SIGKILL comes shortly before the deadline, so it must not wait for a slow scan. The process group is killed first,
//! with one call. (The guard leads that group, and moves to another one before.) Then come the processes that were
//! already known, then those that a new scan finds. A scan is fast where the kernel lists the children of a process;
//! without that (`CONFIG_PROC_CHILDREN`), it reads all processes of the machine. The guard measures the time of a scan
//! and starts earlier by that.
//!
//! # Processes of other users
//!
//! If the command starts a program such as `sudo`, a part of it belongs to another user, and can't be killed. `/proc` may
//! even hide it (`hidepid`, or `ProtectProc` of systemd), although the list of children names it. Such a process counts
//! as alive until it has ended, and `run` keeps the lease until then.
//!
//! # Processes that don't belong to the command
//!
//! A shell that replaces itself by `run` (`exec leasehold run …`) leaves its own children to `run`. They existed before
//! the command, and are excluded with their descendants. One case is ambiguous: if the guard is killed, orphans of the
//! excluded processes and of the command look alike. Then all of them are killed, because a survivor could write beside
//! the next holder.
//!
//! The server of `--local` is excluded, too, because other programs use it. Its process has a name that no file can have.
//!
//! # Rejected alternatives
//!
//! - *A mark in the environment*: a process can start others without it.
//! - *A control group*: killing one is atomic, but creating one needs privileges.
//! - *A process id namespace*: it needs privileges, too, and the command would see other process ids.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::Read as _,
    path::{Path, PathBuf},
    time::Duration,
};

use leasehold::time::{Clock as _, SystemClock};
use rustix::{
    io::Errno,
    process::{
        Pid, Signal, WaitId, WaitIdOptions, getpid, getppid, kill_process, setpgid, test_kill_process, waitid,
    },
};

use super::{job_pipe::JobPipe, process_group::ProcessGroup};
use crate::commands::local_server;

/// Killing ends after this many scans without a new process. One is not enough: a scan can miss a process that forks
/// and exits all the time.
const SCANS_WITHOUT_NEW_PROCESS: u32 = 2;
/// The part of `/proc/<pid>/stat` that is used is shorter than this.
const STAT_BYTES_MAX: usize = 1024;

/// Identifies a process. Unlike its number, this is not reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ProcessId {
    pid: i32,
    /// In the system's clock ticks since boot. [`HIDDEN`] if `/proc` doesn't show the process.
    start_time: u64,
}

const HIDDEN: u64 = u64::MAX;

/// Whether a process that `/proc` doesn't show is alive.
fn is_alive_but_hidden(pid: i32) -> bool {
    let Some(pid) = Pid::from_raw(pid) else { return false };
    // A dead child exists until it is reaped. This doesn't reap it.
    match waitid(WaitId::Pid(pid), WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT) {
        Ok(ended) => ended.is_none(),
        Err(_) => test_kill_process(pid) != Err(Errno::SRCH),
    }
}

impl ProcessId {
    fn is_alive(self) -> bool {
        match ProcFs::mounted().and_then(|proc_fs| proc_fs.read(self.pid)) {
            Some(process) => process.start_time == self.start_time && !process.is_dead,
            None => self.start_time == HIDDEN && is_alive_but_hidden(self.pid),
        }
    }

    fn signal(self, signal: Signal) {
        if let Some(pid) = Pid::from_raw(self.pid).filter(|_| self.is_alive()) {
            let _ = kill_process(pid, signal);
        }
    }

    fn has_left(self, group: ProcessGroup) -> bool {
        Pid::from_raw(self.pid).and_then(ProcessGroup::of) != Some(group)
    }
}

/// A process as `/proc` describes it.
struct Process {
    parent: i32,
    group: i32,
    /// Also true for the server of `--local`, which is neither killed nor waited for.
    is_dead: bool,
    start_time: u64,
}

impl Process {
    /// Parses "pid (name) state parent group …". The name may contain anything, including parentheses and invalid
    /// UTF-8.
    fn parse(stat: &[u8]) -> Option<Self> {
        let after_name = stat.iter().rposition(|&byte| byte == b')')? + 1;
        let fields = std::str::from_utf8(stat.get(after_name..)?).ok()?;
        let fields: Vec<&str> = fields.split_ascii_whitespace().collect();
        let field = |index: usize| fields.get(index).copied();
        // A process whose main thread has ended is shown as a zombie, even if other threads are running.
        let threads: u32 = field(17)?.parse().ok()?;
        let name = stat.get(stat.iter().position(|&byte| byte == b'(')? + 1..after_name - 1)?;
        Some(Self {
            parent: field(1)?.parse().ok()?,
            group: field(2)?.parse().ok()?,
            is_dead: matches!(field(0)?, "Z" | "X") && threads <= 1
                || name == local_server::PROCESS_NAME.as_bytes(),
            start_time: field(19)?.parse().ok()?,
        })
    }
}

/// The `/proc` file system, or a copy in a test.
struct ProcFs(PathBuf);

impl ProcFs {
    /// `/proc`, if it shows the PID namespace of this process. In another namespace, the same ids are other processes.
    fn mounted() -> Option<Self> {
        let own_id = fs::read_link("/proc/self").ok()?;
        (own_id.to_str() == Some(&std::process::id().to_string())).then(|| Self("/proc".into()))
    }

    fn read(&self, pid: i32) -> Option<Process> {
        let mut stat = [0; STAT_BYTES_MAX];
        let count = File::open(self.0.join(format!("{pid}/stat"))).ok()?.read(&mut stat).ok()?;
        Process::parse(stat.get(..count)?)
    }

    /// The name and the id of a process, for a message.
    fn describe(&self, pid: Pid) -> String {
        let pid = pid.as_raw_pid();
        let name = fs::read(self.0.join(format!("{pid}/comm"))).unwrap_or_else(|_| b"?".to_vec());
        format!("{:?} ({pid})", String::from_utf8_lossy(name.trim_ascii_end()))
    }

    /// Whether the process has this file open, or hides its files.
    fn may_have_open(&self, pid: Pid, target: &Path) -> bool {
        let Ok(files) = fs::read_dir(self.0.join(format!("{}/fd", pid.as_raw_pid()))) else { return true };
        files.flatten().any(|file| fs::read_link(file.path()).is_ok_and(|found| found == target))
    }

    /// A process that is listed as a child, and whether it is dead. `None` if it is gone.
    fn identify(&self, pid: i32) -> Option<(ProcessId, bool)> {
        match self.read(pid) {
            Some(process) => Some((ProcessId { pid, start_time: process.start_time }, process.is_dead)),
            None => is_alive_but_hidden(pid).then_some((ProcessId { pid, start_time: HIDDEN }, false)),
        }
    }

    /// The children of a process; `None` if the kernel doesn't list them.
    fn children(&self, pid: i32) -> Option<Vec<i32>> {
        if !self.0.join("thread-self/children").exists() {
            return None;
        }
        let mut children = Vec::new();
        for thread in fs::read_dir(self.0.join(format!("{pid}/task"))).into_iter().flatten().flatten() {
            // A thread that ends now leaves its children to another thread. The next scan finds them there.
            let pids = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
            children.extend(pids.split_ascii_whitespace().filter_map(|pid| pid.parse::<i32>().ok()));
        }
        Some(children)
    }

    /// All processes; `None` if there is no `/proc`.
    fn all(&self) -> Option<BTreeMap<i32, Process>> {
        let mut all = BTreeMap::new();
        for entry in fs::read_dir(&self.0).ok()?.flatten() {
            let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
            if let Some(process) = self.read(pid) {
                all.insert(pid, process);
            }
        }
        (!all.is_empty()).then_some(all)
    }

    /// The live descendants of a process, found from parents to children. `None` if the kernel doesn't list children.
    fn descendants(&self, pid: i32, excluded: &BTreeSet<ProcessId>) -> Option<Vec<ProcessId>> {
        let mut found = BTreeMap::new();
        let mut unvisited = self.children(pid)?;
        while let Some(pid) = unvisited.pop() {
            let Some((id, is_dead)) = self.identify(pid) else { continue };
            // Processes change during the scan, so the lists may contain a cycle.
            if !excluded.contains(&id) && found.insert(id, is_dead).is_none() {
                unvisited.extend(self.children(pid).unwrap_or_default());
            }
        }
        Some(found.into_iter().filter(|(_, is_dead)| !is_dead).map(|(id, _)| id).collect())
    }

    /// The live descendants of a process and the members of a group, found by reading all processes.
    fn descendants_by_parent(
        &self,
        ancestor: i32,
        group: i32,
        excluded: &BTreeSet<ProcessId>,
    ) -> Option<Vec<ProcessId>> {
        let processes = self.all()?;
        let is_descendant = |mut pid: i32| {
            // Bounded, because the parents may contain a cycle, too.
            for _ in 0..processes.len() {
                match processes.get(&pid) {
                    Some(process) if process.parent == ancestor => {
                        return !excluded.contains(&ProcessId { pid, start_time: process.start_time });
                    }
                    Some(process) => pid = process.parent,
                    None => return false,
                }
            }
            false
        };
        let found = processes.iter().filter(|&(&pid, process)| {
            pid != ancestor && !process.is_dead && (process.group == group || is_descendant(pid))
        });
        Some(found.map(|(&pid, process)| ProcessId { pid, start_time: process.start_time }).collect())
    }
}

/// The session of a process; `None` if the process is gone.
fn session(pid: Pid) -> Option<nix::unistd::Pid> {
    nix::unistd::getsid(Some(nix::unistd::Pid::from_raw(pid.as_raw_pid()))).ok()
}

/// Makes this process a member of the group. Returns whether that has worked.
fn move_to(group: &ProcessGroup) -> bool {
    setpgid(None, Some(group.id())).is_ok()
}

/// The current children of this process.
pub(super) fn own_children() -> BTreeSet<ProcessId> {
    let Some(proc_fs) = ProcFs::mounted() else { return BTreeSet::new() };
    let own = getpid().as_raw_pid();
    if let Some(pids) = proc_fs.children(own) {
        return pids.into_iter().filter_map(|pid| proc_fs.identify(pid)).map(|(id, _)| id).collect();
    }
    let all = proc_fs.all().unwrap_or_default();
    let own_children = all.iter().filter(|(_, process)| process.parent == own);
    own_children.map(|(&pid, process)| ProcessId { pid, start_time: process.start_time }).collect()
}

/// The process group of the command, and all descendants of this process. This process itself is not part of it.
pub(super) struct ProcessTree {
    group: ProcessGroup,
    /// Children of this process that don't belong to the command, nor do their descendants.
    excluded: BTreeSet<ProcessId>,
    /// The processes that were alive at the last scan.
    alive: Vec<ProcessId>,
    scan_time: Duration,
}

impl ProcessTree {
    pub(super) fn new(group: ProcessGroup, excluded: BTreeSet<ProcessId>) -> Self {
        Self { group, excluded, alive: Vec::new(), scan_time: Duration::ZERO }
    }

    /// Finds the live processes. Returns whether there are any; `None` if the system can't list processes.
    fn scan(&mut self) -> Option<bool> {
        let start = SystemClock.now();
        let (own, group) = (getpid().as_raw_pid(), self.group.raw_id());
        let found = ProcFs::mounted().and_then(|proc_fs| {
            proc_fs
                .descendants(own, &self.excluded)
                .or_else(|| proc_fs.descendants_by_parent(own, group, &self.excluded))
        });
        self.scan_time = SystemClock.now().since(start);
        self.alive = found?;
        Some(!self.alive.is_empty())
    }

    /// Whether any process is alive; `None` if the system can't list processes.
    pub(super) fn is_alive(&mut self) -> Option<bool> {
        // Scan only when no known process is left.
        if self.alive.iter().any(|id| id.is_alive()) { Some(true) } else { self.scan() }
    }

    fn known(&self) -> impl Iterator<Item = Pid> {
        self.alive.iter().filter_map(|id| Pid::from_raw(id.pid))
    }

    /// Finds what the watchdog must kill beside the command's first group: process groups as negative numbers, and single processes.
    pub(super) fn find_other_groups(&mut self) -> BTreeSet<i32> {
        self.scan();
        let known: BTreeSet<i32> = self.pids().into_iter().collect();
        let owner = |pid: Pid| {
            let group = ProcessGroup::of(pid).filter(|group| *group != self.group)?;

            // In the session of `run`, a process can join a group of strangers.
            let is_ours = known.contains(&group.raw_id()) || session(pid)? != session(getpid())?;
            Some(if is_ours { -group.raw_id() } else { pid.as_raw_pid() })
        };
        self.known().filter_map(owner).collect()
    }

    /// Names the live processes that have the pipe, or are in the session in which the command has started, or which it has made.
    ///
    /// A system that can't list processes still tells whether the group has other members, while this process is in one
    /// of the other groups.
    pub(super) fn describe_job(
        &mut self,
        command: Pid,
        pipe: &JobPipe,
        other_groups: &[ProcessGroup],
    ) -> Vec<String> {
        let Some(proc_fs) = ProcFs::mounted() else {
            let has_members = other_groups.iter().any(move_to) && self.group.exists();
            move_to(&self.group);
            if has_members {
                return vec![format!("processes of the group {}", self.group.raw_id())];
            }
            return Vec::from_iter(pipe.is_open().then(|| "processes with its pipe".to_owned()));
        };

        let sessions = [session(getpid()), Some(nix::unistd::Pid::from_raw(command.as_raw_pid()))];
        for _ in 0..SCANS_WITHOUT_NEW_PROCESS {
            self.scan();
            let target = if pipe.is_open() { pipe.link_target() } else { None };
            let has_pipe = |pid| target.as_ref().is_some_and(|target| proc_fs.may_have_open(pid, target));
            let job = self.known().filter(|&pid| sessions.contains(&session(pid)) || has_pipe(pid));
            let found: Vec<String> = job.map(|pid| proc_fs.describe(pid)).collect();
            if !found.is_empty() {
                return found;
            }
        }

        // The pipe decides, also if the scans have missed the process that has it.
        if pipe.is_open() { self.describe_all() } else { Vec::new() }
    }

    /// Names the processes that were alive at the last scan.
    pub(super) fn describe_all(&self) -> Vec<String> {
        let Some(proc_fs) = ProcFs::mounted() else { return Vec::new() };
        self.known().map(|pid| proc_fs.describe(pid)).collect()
    }

    /// The number of known processes that are alive.
    pub(super) fn count(&self) -> usize {
        self.alive.iter().filter(|id| id.is_alive()).count()
    }

    /// The processes that were alive at the last scan.
    pub(super) fn pids(&self) -> Vec<i32> {
        self.alive.iter().map(|id| id.pid).collect()
    }

    /// The duration of the last scan.
    pub(super) fn scan_time(&self) -> Duration {
        self.scan_time
    }

    /// Sends SIGTERM to all processes, and SIGCONT so that stopped ones can react.
    pub(super) fn terminate(&mut self) {
        self.group.signal(Signal::TERM);
        self.group.signal(Signal::CONT);
        self.scan();
        for id in self.alive.iter().filter(|id| id.has_left(self.group)) {
            id.signal(Signal::TERM);
            id.signal(Signal::CONT);
        }
    }

    /// Sends SIGKILL to all processes except this one. If this process is in their group, it first moves to one of the
    /// other groups; if that fails, the processes are killed one by one.
    pub(super) fn kill(&mut self, other_groups: &[ProcessGroup]) {
        if ProcessGroup::own() != Some(self.group) || other_groups.iter().any(move_to) {
            self.group.signal(Signal::KILL);
        }
        self.alive.iter().for_each(|id| id.signal(Signal::KILL));
        self.kill_one_by_one();
    }

    /// Kills every process that a scan finds, until scans find no new one. Returns whether there was any.
    pub(super) fn kill_one_by_one(&mut self) -> bool {
        let mut killed = BTreeSet::new();
        let mut scans_without_new_process = 0;
        while scans_without_new_process < SCANS_WITHOUT_NEW_PROCESS {
            self.scan();
            scans_without_new_process += 1;
            for id in &self.alive {
                if killed.insert(*id) {
                    id.signal(Signal::KILL);
                    scans_without_new_process = 0;
                }
            }
        }
        !killed.is_empty()
    }
}

/// From now on, orphans among this process's descendants become its children.
pub(super) fn become_subreaper() {
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::process::set_child_subreaper(Some(getpid())) {
        tracing::debug!(%error, "not a subreaper: only the command's process group can be ended");
    }
}

/// Whether a shell with job control can resume this process's group after Ctrl-Z: a parent in the same session and
/// another group. Without one, a stopped group would be stopped for ever.
pub(super) fn has_job_control() -> bool {
    let own_group = ProcessGroup::own();
    let Some(processes) = ProcFs::mounted().and_then(|proc_fs| proc_fs.all()) else {
        // The ancestors are unknown. Only job control creates groups beside the first one of a session.
        return own_group
            .zip(session(getpid()))
            .is_some_and(|(group, session)| group.raw_id() != session.as_raw());
    };
    let mut parent = getppid();
    for _ in 0..=processes.len() {
        let Some(pid) = parent else { return false };
        if ProcessGroup::of(pid) != own_group {
            return session(pid) == session(getpid());
        }
        parent = processes.get(&pid.as_raw_pid()).and_then(|process| Pid::from_raw(process.parent));
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIDDLE_FIELDS: &str = "7 9 9 0 -1 0 0 0 0 0 0 0 0 0 20 0";

    #[test]
    fn parses_a_process_with_any_name() {
        let parse = |stat: &str| Process::parse(stat.as_bytes());
        let process = parse(&format!("12 (a) Z 1 (b)) S {MIDDLE_FIELDS} 1 0 77 8")).unwrap();
        assert_eq!((process.parent, process.group, process.is_dead, process.start_time), (7, 9, false, 77));
        let mut stat = format!("12 (a) S {MIDDLE_FIELDS} 1 0 77 8").into_bytes();
        stat[4] = 0xff;
        assert_eq!(Process::parse(&stat).map(|process| process.parent), Some(7), "invalid UTF-8");
        assert!(parse("12 a S").is_none() && parse("12 (a) S x 9").is_none());
    }

    #[test]
    fn a_zombie_with_running_threads_is_alive() {
        let is_dead = |state: char, threads: u32| {
            let stat = format!("12 (a) {state} {MIDDLE_FIELDS} {threads} 0 77 8");
            Process::parse(stat.as_bytes()).unwrap().is_dead
        };
        assert!(is_dead('Z', 1) && is_dead('X', 0) && !is_dead('Z', 2) && !is_dead('S', 1));
    }

    /// pid, parent, group, state, number of threads, and the children of each thread.
    type FakeProcess<'a> = (i32, i32, i32, char, u32, &'a [(i32, &'a str)]);

    fn fake_proc_fs(processes: &[FakeProcess<'_>], lists_children: bool) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let write = |path: String, text: &str| {
            let path = dir.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        for &(pid, parent, group, state, threads, children) in processes {
            let stat = format!(
                "{pid} (a) {state} {parent} {group} 1 0 -1 0 0 0 0 0 0 0 0 0 20 0 {threads} 0 {} 8",
                pid * 10
            );
            write(format!("{pid}/stat"), &stat);
            for (thread, pids) in children {
                let file = if lists_children { "children" } else { "comm" };
                write(format!("{pid}/task/{thread}/{file}"), pids);
            }
        }
        if lists_children {
            write("thread-self/children".to_owned(), "");
        }
        dir
    }

    #[test]
    fn finds_all_descendants_whether_or_not_the_kernel_lists_children() {
        let processes: &[FakeProcess<'_>] = &[
            (1, 0, 1, 'S', 1, &[(1, "5 90")]),
            (5, 1, 5, 'S', 2, &[(5, "10 "), (6, "20 30 ")]),
            (10, 5, 10, 'S', 1, &[(10, "11 12 ")]),
            (11, 10, 10, 'S', 1, &[(11, "")]),
            (12, 10, 10, 'Z', 1, &[(12, "")]),
            // The main thread has ended; another thread is running and has a child.
            (20, 5, 20, 'Z', 2, &[(20, ""), (21, "22 ")]),
            (22, 20, 22, 'S', 1, &[(22, "")]),
            // An excluded process and its child.
            (30, 5, 5, 'S', 1, &[(30, "31 ")]),
            (31, 30, 5, 'S', 1, &[(31, "")]),
            (90, 1, 90, 'S', 1, &[(90, "")]),
        ];
        let excluded = BTreeSet::from([ProcessId { pid: 30, start_time: 300 }]);
        let pids = |ids: Vec<ProcessId>| ids.into_iter().map(|id| id.pid).collect::<Vec<_>>();
        for lists_children in [true, false] {
            let dir = fake_proc_fs(processes, lists_children);
            let proc_fs = ProcFs(dir.path().to_owned());
            assert_eq!(
                proc_fs.descendants(5, &excluded).map(pids),
                lists_children.then(|| vec![10, 11, 20, 22])
            );
            assert_eq!(proc_fs.descendants_by_parent(5, 10, &excluded).map(pids), Some(vec![10, 11, 20, 22]));
        }
        // The pid of the excluded process was reused.
        let excluded = BTreeSet::from([ProcessId { pid: 30, start_time: 1 }]);
        let dir = fake_proc_fs(processes, true);
        let found = ProcFs(dir.path().to_owned()).descendants(5, &excluded);
        assert_eq!(found.map(pids), Some(vec![10, 11, 20, 22, 30, 31]));
    }
}

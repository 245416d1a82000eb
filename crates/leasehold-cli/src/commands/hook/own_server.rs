//! Finds the `leasehold mcp` of the coding agent that runs this hook. The agent has started both processes.

use std::{collections::BTreeMap, fs, path::Path, process::Command};

use leasehold::environment::values::process_name;

/// Programs that may stand between a coding agent and its server, and how many words they may put before its command.
const LAUNCHERS: [&str; 8] = ["sh", "bash", "zsh", "uv", "uvx", "pipx", "python", "python3"];
const LAUNCHER_WORDS_MAX: usize = 4;

struct Process {
    parent: u32,
    /// Also true for a shell or a launcher whose command line starts a server.
    is_server: bool,
}

impl Process {
    fn new(parent: u32, command_line: &str) -> Self {
        // A coding agent's command line may mention the server, too, for example in a prompt.
        let is_program = |word: &str, name: &str| Path::new(word).ends_with(name);
        let starts_server = |words: Vec<&str>| {
            let is_launcher =
                words.first().is_some_and(|first| LAUNCHERS.iter().any(|name| is_program(first, name)));
            let mut pairs = words.windows(2).take(if is_launcher { LAUNCHER_WORDS_MAX } else { 1 });
            pairs.any(|pair| is_program(pair[0], "leasehold") && pair[1] == "mcp")
        };
        // A path may have spaces, and the script of a shell is one argument.
        let is_server = starts_server(command_line.split('\0').collect())
            || starts_server(command_line.split(['\0', ' ']).collect());
        Self { parent, is_server }
    }
}

/// The server's `host/pid`. `None` if there is none, or if it could be one of several.
pub(super) fn find() -> Option<String> {
    let pid = choose(&read_processes()?, std::process::id())?;
    let own_name = process_name();
    Some(format!("{}/{pid}", own_name.rsplit_once('/')?.0))
}

/// The process of the coding agent, if this process is its server.
pub(crate) fn starter() -> Option<u32> {
    let processes = read_processes()?;
    ancestors(&processes, std::process::id())
        .find(|pid| processes.get(pid).is_none_or(|process| !process.is_server))
}

/// Whether this process descends from that one.
pub(super) fn is_ancestor(pid: u32) -> bool {
    read_processes()
        .is_some_and(|processes| ancestors(&processes, std::process::id()).any(|other| other == pid))
}

fn read_processes() -> Option<BTreeMap<u32, Process>> {
    read_proc().or_else(read_ps)
}

fn ancestors(processes: &BTreeMap<u32, Process>, pid: u32) -> impl Iterator<Item = u32> {
    let parent = |pid: &u32| processes.get(pid).map(|process| process.parent);
    std::iter::successors(parent(&pid), parent).take(processes.len())
}

/// The only server of the nearest ancestor that has any.
fn choose(processes: &BTreeMap<u32, Process>, hook: u32) -> Option<u32> {
    let ancestors = |pid: u32| ancestors(processes, pid);
    let is_server = |pid: &u32| processes.get(pid).is_some_and(|process| process.is_server);
    let is_launcher = |pid: u32| processes.values().any(|other| other.is_server && other.parent == pid);
    let servers = processes.keys().copied().filter(|pid| is_server(pid) && !is_launcher(*pid));
    let starters: Vec<(u32, u32)> =
        servers.filter_map(|server| Some((ancestors(server).find(|pid| !is_server(pid))?, server))).collect();
    // Process 1 is the parent of every server whose agent has ended.
    let agent = ancestors(hook)
        .filter(|pid| *pid > 1)
        .find(|pid| starters.iter().any(|(starter, _)| starter == pid))?;
    let mut own = starters.iter().filter(|(starter, _)| *starter == agent).map(|(_, server)| *server);
    own.next().filter(|_| own.next().is_none())
}

fn read_proc() -> Option<BTreeMap<u32, Process>> {
    let read = |entry: fs::DirEntry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let text =
            |file: &str| Some(String::from_utf8_lossy(&fs::read(entry.path().join(file)).ok()?).into_owned());
        // "pid (name) state parent …"
        let parent = text("stat")?.rsplit_once(')')?.1.split_whitespace().nth(1)?.parse().ok()?;
        Some((pid, Process::new(parent, &text("cmdline")?)))
    };
    let processes: BTreeMap<_, _> = fs::read_dir("/proc").ok()?.flatten().filter_map(read).collect();
    (!processes.is_empty()).then_some(processes)
}

/// For systems without `/proc`, such as macOS.
fn read_ps() -> Option<BTreeMap<u32, Process>> {
    let output =
        Command::new("ps").args(["-A", "-ww", "-o", "pid=", "-o", "ppid=", "-o", "args="]).output().ok()?;
    Some(parse_ps(&String::from_utf8_lossy(&output.stdout)))
}

fn parse_ps(output: &str) -> BTreeMap<u32, Process> {
    let parse = |line: &str| {
        let (pid, rest) = line.trim_start().split_once(' ')?;
        let (parent, command_line) = rest.trim_start().split_once(' ')?;
        Some((pid.parse().ok()?, Process::new(parent.parse().ok()?, command_line.trim_start())))
    };
    output.lines().filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_server_is_the_only_one_of_the_nearest_ancestor_with_a_server() {
        let processes = parse_ps(
            "  1  0 init
               2  1 leasehold mcp --local
              10  1 terminal
              20 10 agent --prompt repair leasehold mcp
              21 20 /usr/bin/leasehold mcp --local
              22 20 sh -c leasehold hook
              23 22 leasehold hook
              30 20 agent that the first one has started
              31 30 uvx leasehold mcp
              32 31 /cache/leasehold mcp
              33 30 leasehold hook
              40 10 agent without a server
              41 40 leasehold hook
              50 10 editor with two windows
              51 50 leasehold mcp
              52 50 leasehold mcp
              53 50 leasehold hook",
        );
        assert_eq!([23, 33, 41, 53].map(|hook| choose(&processes, hook)), [Some(21), Some(32), None, None]);
    }
}

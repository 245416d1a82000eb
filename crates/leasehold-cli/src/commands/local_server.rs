//! `local-server`: the process that runs the agent of `--local`. The library starts it, and the help doesn't show it.

use std::{ffi::OsString, fs, os::fd::RawFd, path::PathBuf};

use crate::{error::CliError, open_files};

/// The name of the process on Linux, by which `run` knows that it is no part of a command. No file can have this name.
pub(crate) const PROCESS_NAME: &str = "leasehold/local";

/// Separates this process from the one that has started it. Call it while the process has no files or threads of its own.
pub(crate) fn detach() {
    // It fails only for the leader of a process group, which a person has started from a shell.
    let _ = rustix::process::setsid();
    let _ = fs::write("/proc/self/comm", PROCESS_NAME);
    // An inherited pipe would keep its reader waiting, and an inherited file would keep its lock.
    let entries =
        fs::read_dir("/dev/fd").or_else(|_| fs::read_dir("/proc/self/fd")).into_iter().flatten().flatten();
    let inherited: Vec<RawFd> =
        entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    for descriptor in inherited.into_iter().filter(|descriptor| *descriptor > 2) {
        let _ = nix::unistd::close(descriptor);
    }
}

/// Runs until the agent is idle. `args` are those after the subcommand.
pub(crate) async fn local_server(args: &[OsString]) -> Result<(), CliError> {
    let [directory] = args else {
        return Err(CliError::usage("`local-server` is started by `--local`").help("use that flag instead"));
    };
    open_files::raise_limit();
    leasehold::local::serve(PathBuf::from(directory)).await.map_err(CliError::new)
}

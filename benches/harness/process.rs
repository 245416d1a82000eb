//! Child processes that never outlive the benchmark.
//!
//! Dropping a [`Process`] kills it. A benchmark that is killed drops nothing. Then a [worker](crate::worker) exits because
//! its input ends, and the kernel kills a server that was started with [`server_command`].

use std::{
    convert::Infallible,
    env,
    ffi::{OsStr, OsString},
    os::unix::process::{CommandExt as _, parent_id},
    process::{self, Child, Command},
};

use rustix::process::{Pid, Signal, kill_process};

use crate::Result;

/// A child process, which is killed when this is dropped.
pub struct Process(pub(crate) Child);

impl Process {
    /// Starts the command.
    pub fn start(command: &mut Command) -> Result<Self> {
        let child = command.spawn();
        Ok(Self(child.map_err(|error| format!("can't start {}: {error}", command.get_program().display()))?))
    }

    /// The id of the process.
    pub fn id(&self) -> u32 {
        self.0.id()
    }

    /// Whether the process has ended.
    pub fn has_ended(&mut self) -> bool {
        !matches!(self.0.try_wait(), Ok(None))
    }

    /// Stops the process with SIGSTOP. Its connections stay open.
    pub fn pause(&mut self) -> Result<()> {
        self.signal(Signal::STOP)
    }

    /// Lets a paused process go on.
    pub fn resume(&mut self) -> Result<()> {
        self.signal(Signal::CONT)
    }

    fn signal(&mut self, signal: Signal) -> Result<()> {
        // Its id may belong to another process by now.
        if self.has_ended() {
            return Err("can't pause or resume a process that has ended".into());
        }
        Ok(kill_process(Pid::from_child(&self.0), signal)?)
    }

    /// Kills the process with SIGKILL, and waits for its end.
    pub fn kill(&mut self) {
        // Both fail only for a process that has ended.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// The first argument of a process that becomes a server.
const SERVER_ARG: &str = "--become-server";

/// A command for another program, which the kernel kills when the thread that started it ends.
///
/// Only a process itself can ask for that, and code between `fork` and `exec` would be unsafe. So the command starts this
/// program again, whose `main` must first call [`become_server_if_asked`].
pub fn server_command(program: impl AsRef<OsStr>) -> Result<Command> {
    let mut command = Command::new(env::current_exe()?);
    command.arg(SERVER_ARG).arg(process::id().to_string()).arg(program);
    Ok(command)
}

/// Replaces this process by the server, if [`server_command`] has started it. Otherwise, does nothing.
pub fn become_server_if_asked() -> Result<()> {
    let args: Vec<OsString> = env::args_os().skip(1).collect();
    match args.as_slice() {
        [first, parent, program, args @ ..] if first == SERVER_ARG => {
            match become_server(parent, program, args)? {}
        }
        _ => Ok(()),
    }
}

fn become_server(parent: &OsStr, program: &OsStr, args: &[OsString]) -> Result<Infallible> {
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    // No signal comes for a parent that has ended before.
    if parent != parent_id().to_string().as_str() {
        return Err("the benchmark has ended".into());
    }
    let error = Command::new(program).args(args).exec();
    Err(format!("can't start {}: {error}", program.display()).into())
}

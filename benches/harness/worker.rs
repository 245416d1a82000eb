//! Workers: child processes of the benchmark's own program, which execute its commands.
//!
//! A worker reads one command per line from its standard input, and prints one response per line.
//! It exits when its input ends, so it never outlives the benchmark.

use std::{
    env,
    fmt::Display,
    io::{self, BufRead as _, BufReader, Write as _},
    process::{self, ChildStdin, Command, Stdio},
    sync::mpsc::{self, Receiver, RecvTimeoutError},
    thread,
    time::Duration,
};

use serde::de::DeserializeOwned;

use crate::{Process, Result};

/// The benchmark's end of a worker. Dropping it kills the worker.
pub struct Worker {
    /// The worker's process.
    pub process: Process,
    input: ChildStdin,
    responses: Receiver<String>,
    patience: Duration,
}

impl Worker {
    /// A command that starts this program again. Its arguments must make it a worker.
    pub fn command() -> Result<Command> {
        Ok(Command::new(env::current_exe()?))
    }

    /// Starts a worker, which may take the time `patience` for each response.
    pub fn start(command: &mut Command, patience: Duration) -> Result<Self> {
        let mut process = Process::start(command.stdin(Stdio::piped()).stdout(Stdio::piped()))?;
        let (input, output) = process.0.stdin.take().zip(process.0.stdout.take()).ok_or("no pipes")?;
        let (sender, responses) = mpsc::channel();
        thread::spawn(move || {
            BufReader::new(output).lines().map_while(io::Result::ok).try_for_each(|line| sender.send(line))
        });
        Ok(Self { process, input, responses, patience })
    }

    /// Lets the worker start a command, so that other workers can execute theirs meanwhile.
    pub fn send(&mut self, command: &str) -> Result<()> {
        writeln!(self.input, "{command}").map_err(|error| format!("a worker has ended: {error}").into())
    }

    /// Waits for the next response.
    pub fn receive_line(&mut self) -> Result<String> {
        self.responses.recv_timeout(self.patience).map_err(|error| match error {
            RecvTimeoutError::Timeout => format!("a worker has not responded for {:?}", self.patience).into(),
            RecvTimeoutError::Disconnected => "a worker has ended".into(),
        })
    }

    /// Waits for the next response, which is JSON.
    pub fn receive<T: DeserializeOwned>(&mut self) -> Result<T> {
        let line = self.receive_line()?;
        serde_json::from_str(&line)
            .map_err(|error| format!("a worker has responded {line:?}: {error}").into())
    }
}

/// In a worker: the commands of the benchmark. From this call on, the process exits as soon as its input ends, even
/// while it starts or executes a command.
pub fn commands() -> impl Iterator<Item = String> {
    let (sender, commands) = mpsc::channel();
    thread::spawn(move || {
        let _ = io::stdin().lines().map_while(io::Result::ok).try_for_each(|line| sender.send(line));
        // The benchmark is done, so a clean shutdown would only take time.
        process::exit(0)
    });
    commands.into_iter()
}

/// In a worker: sends a response.
pub fn respond(response: impl Display) {
    // It fails only when the benchmark has ended. Then the input ends, too.
    let _ = writeln!(io::stdout(), "{response}");
}

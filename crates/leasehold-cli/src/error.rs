//! Exit codes, and the error that every command returns.

use std::{io, net::ToSocketAddrs as _, process::ExitCode};

use leasehold::{
    diagnostics::{Diagnose, Diagnostic, user},
    errors::{
        AcquireError, Cause, ConfigError, ConfigFault, ConnectError, Detail, InitError, MemberError,
        ReadError, RecoverError, RevokeError, StartError, StorageError,
    },
    http::HttpError,
};
use rustix::io::Errno;

use crate::standard_error::{self, Kind};

/// The command failed.
pub(crate) const FAILURE: u8 = 1;
/// The command line is wrong. clap exits with the same code.
pub(crate) const USAGE: u8 = 2;
/// `chaos exec`: no lease was granted, or no holder was hit.
#[cfg(target_os = "linux")]
pub(crate) const SHOWN_NOTHING: u8 = 3;
/// `run` and `is-current`: no agent answered, or no majority of them. `chaos exec`: this system can't create the hosts.
pub(crate) const UNAVAILABLE: u8 = 69;
/// `agent`: the storage failed, and the agent stopped.
pub(crate) const STORAGE_FAILED: u8 = 74;
/// `run`: the lease was not acquired.
pub(crate) const NOT_ACQUIRED: u8 = 75;
/// `run`: the lease was lost, and the command was ended. `is-current`: the token is not current.
pub(crate) const LEASE_LOST: u8 = 76;
/// `run`: the job's slot is missed, or its run has failed. Test drivers take 77 for a harmless skip.
pub(crate) const SLOT_FAILED: u8 = 79;
/// `run`: the command can't be executed. Shells use the same code.
pub(crate) const NOT_EXECUTABLE: u8 = 126;
/// `run`: the command was not found. Shells use the same code.
pub(crate) const COMMAND_NOT_FOUND: u8 = 127;

/// Why a cluster that answers can't serve.
pub(crate) const NO_MAJORITY: &str =
    "no majority of the voters is connected, so no lease can be acquired or renewed";
/// The remedy for that, of a command that doesn't know which agents are missing.
pub(crate) const SEE_STATUS: &str =
    "check that a majority of the agents is running and connected: `leasehold status` names the missing ones";

/// The exit code for a process that this signal ended: 128 plus the signal's number, as in shells.
pub(crate) fn signal_exit_code(signal: i32) -> u8 {
    128_u8.saturating_add(u8::try_from(signal).unwrap_or(0))
}

/// Why a command failed: a message for people, and the exit code for scripts.
#[derive(Debug)]
pub(crate) struct CliError {
    exit_code: u8,
    diagnostic: Diagnostic,
    is_for_log: bool,
}

impl Diagnose for CliError {
    fn diagnostic(&self) -> Diagnostic {
        self.diagnostic.clone()
    }
}

impl CliError {
    /// An error with exit code [`FAILURE`]. A string is shown as it is, so pass an error of the library itself, and not its text.
    pub(crate) fn new(what: impl Diagnose) -> Self {
        Self::with_exit_code(FAILURE, what)
    }

    /// An error with exit code [`USAGE`].
    pub(crate) fn usage(what: impl Diagnose) -> Self {
        Self::with_exit_code(USAGE, what)
    }

    pub(crate) fn with_exit_code(exit_code: u8, what: impl Diagnose) -> Self {
        Self { exit_code, diagnostic: what.diagnostic(), is_for_log: false }
    }

    /// See [`Diagnostic::because`].
    pub(crate) fn because(self, cause: impl Diagnose) -> Self {
        self.map(|diagnostic| diagnostic.because(cause))
    }

    /// See [`Diagnostic::detail`].
    pub(crate) fn detail(self, detail: impl Diagnose) -> Self {
        self.map(|diagnostic| diagnostic.detail(detail))
    }

    /// See [`Diagnostic::help`].
    pub(crate) fn help(self, remedy: impl Diagnose) -> Self {
        self.map(|diagnostic| diagnostic.help(remedy))
    }

    fn map(self, change: impl FnOnce(Diagnostic) -> Diagnostic) -> Self {
        Self { diagnostic: change(self.diagnostic), ..self }
    }

    /// Keeps the message on one line, because a program reads standard error.
    pub(crate) fn for_log(self) -> Self {
        Self { is_for_log: true, ..self }
    }

    pub(crate) fn exit_code(&self) -> u8 {
        self.exit_code
    }

    /// On one line.
    pub(crate) fn message(&self) -> String {
        self.diagnostic.to_string()
    }

    /// Prints the message, and returns the exit code.
    pub(crate) fn print(self) -> ExitCode {
        print_error(&if self.is_for_log { self.message() } else { error_lines(self.diagnostic) });
        ExitCode::from(self.exit_code)
    }
}

/// An error on one line.
pub(crate) fn describe_error(error: impl Diagnose) -> String {
    error.diagnostic().to_string()
}

/// The same with a line for each part.
pub(crate) fn error_lines(error: impl Diagnose) -> String {
    error.diagnostic().to_lines()
}

/// Prints a message on standard error. Waits a moment for that, so that it comes before later lines on standard output.
pub(crate) fn print_error(message: &str) {
    standard_error::write(Kind::Message, format!("leasehold: {message}\n"));
    standard_error::flush();
}

/// A request's failure. If its `detail` says that the agents lack a majority, this program can say how to find the missing ones.
fn with_status_remedy(error: impl Diagnose, detail: &Detail) -> Diagnostic {
    if detail.cause() == Cause::NoMajority { error.diagnostic().help(SEE_STATUS) } else { error.diagnostic() }
}

impl From<ConnectError> for CliError {
    fn from(error: ConnectError) -> Self {
        match error {
            ConnectError::Config(config) => {
                unresolved_address(&config).unwrap_or_else(|| Self::usage(config))
            }
            error => Self::new(error),
        }
    }
}

impl From<InitError> for CliError {
    fn from(error: InitError) -> Self {
        match error {
            InitError::Config(config) => ConnectError::Config(config).into(),
            error => Self::new(error),
        }
    }
}

/// The library asks for certificates if an address is not on this machine. A mistyped name needs another remedy.
fn unresolved_address(error: &ConfigError) -> Option<CliError> {
    let remote = error.faults.iter().filter_map(|fault| match fault {
        ConfigFault::Plaintext { addresses } => Some(addresses),
        _ => None,
    });
    // Brackets contain an IP address.
    remote.flatten().filter(|address| !address.starts_with('[')).find_map(|address| {
        let error = address.to_socket_addrs().err()?;
        Some(CliError::new(format!("can't resolve {address}")).because(error).help("check the name"))
    })
}

impl From<StartError> for CliError {
    fn from(error: StartError) -> Self {
        match error {
            StartError::Config(config) => Self::usage(config),
            StartError::StoppedItself { .. } => Self::with_exit_code(STORAGE_FAILED, error),
            StartError::Storage(StorageError::Io { ref source, .. }) if has_disk_failed(source) => {
                Self::with_exit_code(STORAGE_FAILED, error)
            }
            error => Self::new(error),
        }
    }
}

/// Whether the disk is full or broken. Other errors, such as a wrong path or missing permissions, are mistakes.
fn has_disk_failed(error: &io::Error) -> bool {
    let is_full = matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
    is_full || error.raw_os_error() == Some(Errno::IO.raw_os_error())
}

impl From<HttpError> for CliError {
    fn from(error: HttpError) -> Self {
        match error {
            HttpError::Plaintext { .. } => {
                Self::usage(error.diagnostic().ending_with(" (--danger-plaintext)"))
            }
            HttpError::NoToken { .. } => Self::usage(
                error.diagnostic().help("give one with --http-token-file, or listen on 127.0.0.1"),
            ),
            error => Self::new(error),
        }
    }
}

impl From<ReadError> for CliError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Name(_) => Self::usage(error),
            ReadError::Unavailable { detail } => {
                let failure = Diagnostic::of("no up-to-date answer").because(&detail);
                Self::new(with_status_remedy(failure, &detail).or_help("see `leasehold status`"))
            }
            error => Self::new(error),
        }
    }
}

impl From<MemberError> for CliError {
    fn from(error: MemberError) -> Self {
        match error {
            MemberError::Unavailable { ref detail } => Self::new(with_status_remedy(&error, detail)),
            error => Self::new(error),
        }
    }
}

impl From<AcquireError> for CliError {
    fn from(error: AcquireError) -> Self {
        const ADVICE: &str = "to wait for it, leave out --no-wait or --wait 0";
        match &error {
            AcquireError::Held { name, holder } => {
                Self::with_exit_code(NOT_ACQUIRED, format!("{name:?} is {holder}")).help(ADVICE)
            }
            AcquireError::InLockDelay { name, agent, delay } => Self::with_exit_code(
                NOT_ACQUIRED,
                format!(
                    "the lease of {} on {name:?} expired, and its lock delay of {delay:?} keeps others out",
                    user(agent)
                ),
            )
            .help(ADVICE),
            AcquireError::TimedOut { .. } => Self::with_exit_code(
                NOT_ACQUIRED,
                error
                    .diagnostic()
                    .help("wait longer (--wait), or check who holds it with `leasehold holder`"),
            ),
            AcquireError::Ttl(_) => Self::usage(error.diagnostic().ending_with(" (--ttl)")),
            AcquireError::Unavailable { detail, .. } | AcquireError::Unknown { detail, .. }
                if detail.cause() == Cause::OlderLeases =>
            {
                Self::with_exit_code(
                    UNAVAILABLE,
                    error.diagnostic().help("wait for that: `leasehold status` shows the time left"),
                )
            }
            AcquireError::Unavailable { detail, .. } | AcquireError::Unknown { detail, .. } => {
                Self::with_exit_code(UNAVAILABLE, with_status_remedy(&error, detail))
            }
            AcquireError::Name(_)
            | AcquireError::InvalidSet(_)
            | AcquireError::Metadata { .. }
            | AcquireError::InvalidMode { .. }
            | AcquireError::InvalidLockDelay { .. }
            | AcquireError::InvalidSchedule(_) => Self::usage(error),
            AcquireError::SlotMissed { .. } => Self::with_exit_code(SLOT_FAILED, error),
            _ => Self::new(error),
        }
    }
}

impl From<RevokeError> for CliError {
    fn from(error: RevokeError) -> Self {
        match error {
            RevokeError::Read(error) => error.into(),
            RevokeError::Reason { .. } => Self::usage(error),
            RevokeError::Unavailable { ref detail, .. } => Self::new(with_status_remedy(&error, detail)),
            error => Self::new(error),
        }
    }
}

impl From<RecoverError> for CliError {
    fn from(error: RecoverError) -> Self {
        match error {
            RecoverError::ClockBehind { .. } => {
                Self::new(error.diagnostic().ending_with(" (--tokens-above)"))
            }
            RecoverError::OtherCluster { .. }
            | RecoverError::WaitTooShort { .. }
            | RecoverError::TokensBelow { .. }
            | RecoverError::Address { .. } => Self::usage(error),
            error => Self::new(error),
        }
    }
}

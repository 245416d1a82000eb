//! [`LocalError`].

use std::path::PathBuf;

use crate::{
    error::ConnectError,
    lease::Error,
    types::{Diagnose, Diagnostic, text, user},
};

/// Why a client did not connect to the local cluster. *No effect* on leases.
#[derive(thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.diagnostic())]
pub enum LocalError {
    /// The directory can't be used, or another user could use it.
    #[non_exhaustive]
    Directory {
        /// The directory.
        path: PathBuf,
        /// The reason, and the remedy.
        detail: String,
    },
    /// The data was deleted, and programs that may hold its leases still run.
    #[non_exhaustive]
    Deleted {
        /// The directory.
        path: PathBuf,
    },
    /// The agent did not start, or has failed.
    #[non_exhaustive]
    Agent {
        /// The directory.
        path: PathBuf,
        /// The reason.
        detail: String,
    },
    /// A process runs the agent, and doesn't answer.
    #[non_exhaustive]
    NoAnswer {
        /// The directory.
        path: PathBuf,
    },
    /// The agent runs in another network, such as that of a sandbox, and is in use there.
    #[non_exhaustive]
    OtherNetwork {
        /// The directory.
        path: PathBuf,
    },
    /// The client's name is invalid.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// This operating system has no local cluster.
    Unsupported,
}

impl Diagnose for LocalError {
    fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::Directory { path, detail } => {
                text!["can't use ", user(path.display()), " for the local cluster"].because(detail)
            }
            Self::Deleted { path } => text![
                "the local cluster in ",
                user(path.display()),
                " was deleted while programs use it, and they may hold leases"
            ]
            .help("try again when they have ended"),
            Self::Agent { path, detail } => {
                text!["the agent of the local cluster in ", user(path.display()), " doesn't run"]
                    .because(detail)
            }
            Self::NoAnswer { path } => {
                text!["the agent of the local cluster in ", user(path.display()), " doesn't answer"].help(
                    "if the process that has the file `server.lock` there open is suspended, resume or end \
                     it; in a sandbox, check that the loopback interface is up",
                )
            }
            Self::OtherNetwork { path } => text![
                "the agent of the local cluster in ",
                user(path.display()),
                " runs in another network, such as that of a sandbox, and can't be reached from here"
            ]
            .help("try again when the programs there have ended, or let all of them share one network"),
            Self::Connect(error) => error.diagnostic(),
            Self::Unsupported => text!["the local cluster needs Linux or macOS"]
                .help("start an agent, and connect to its address"),
        }
    }
}

crate::error::readable_debug!(LocalError);

impl LocalError {
    /// Whether trying again can help, because the cause may pass by itself.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Deleted { .. } | Self::NoAnswer { .. } | Self::OtherNetwork { .. } => true,
            Self::Connect(error) => error.is_retryable(),
            Self::Directory { .. } | Self::Agent { .. } | Self::Unsupported => false,
        }
    }
}

impl From<LocalError> for Error {
    fn from(error: LocalError) -> Self {
        Self::Other { is_retryable: error.is_retryable(), error: Box::new(error) }
    }
}

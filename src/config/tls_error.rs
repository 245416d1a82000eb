//! Errors in certificates, secrets and tickets.

use super::error::list_faults;
use crate::types::{AgentName, Diagnose, Diagnostic, Role, text, user};

/// One fault in the certificates.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.diagnostic())]
pub enum TlsFault {
    /// A file can't be read.
    Unreadable {
        /// The expected content of the file.
        what: &'static str,
        /// The path of the file.
        file: String,
        /// The error of the operating system.
        detail: String,
    },
    /// A file has the wrong content.
    Malformed {
        /// The expected content of the file.
        what: &'static str,
        /// The path of the file.
        file: String,
        /// The error in the content.
        detail: String,
    },
    /// Certificate and key don't belong together.
    WrongKey {
        /// The path of the key.
        key: String,
        /// The path of the certificate.
        cert: String,
    },
    /// The certificate belongs to another cluster, or the file of authorities is incomplete.
    UnknownAuthority {
        /// The path of the certificate.
        cert: String,
        /// The path of the authorities.
        ca: String,
    },
    /// The certificate has expired, or an intermediate one that it needs.
    Expired {
        /// The path of the certificate.
        cert: String,
        /// When it expired, and the remedy.
        detail: String,
    },
    /// The certificate is invalid for another reason.
    Unusable {
        /// The path of the certificate.
        cert: String,
        /// The reason.
        detail: String,
    },
    /// The certificate contains no role and name.
    NoIdentity {
        /// The path of the certificate.
        cert: String,
    },
    /// The certificate belongs to another process.
    WrongIdentity {
        /// The path of the certificate.
        cert: String,
        /// The role in the certificate.
        found_role: Role,
        /// The name in the certificate.
        found_name: AgentName,
        /// The role of this process.
        role: Role,
        /// The name of this process.
        name: AgentName,
    },
    /// The key is encrypted, or of an unsupported kind.
    UnusableKey {
        /// The path of the key.
        key: String,
        /// The reason, and the remedy.
        detail: String,
    },
    /// The secret is weak or damaged.
    Secret {
        /// The reason, and the remedy. It never quotes the secret.
        detail: String,
    },
    /// The ticket is damaged or has expired, or it can't be made with these arguments.
    Ticket {
        /// The reason, and the remedy. It never quotes the ticket.
        detail: String,
    },
}

impl Diagnose for TlsFault {
    fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::Unreadable { what, file, detail } => text!["can't read the {what} ", user(file)]
                .because(detail)
                .help("check the path and the permissions"),
            Self::Malformed { what, file, detail } => {
                text![user(file), " contains no {what} in PEM format ({detail})"]
                    .help("use the file that `leasehold certs` wrote")
            }
            Self::WrongKey { key, cert } => {
                text!["the key ", user(key), " doesn't belong to the certificate ", user(cert)]
                    .help("use the two files that were issued together")
            }
            Self::UnknownAuthority { cert, ca } => {
                text!["the certificate ", user(cert), " is not signed by an authority in ", user(ca)].help(
                    text![
                        "issue it with that authority, or add the certificate of its authority to ",
                        user(ca)
                    ],
                )
            }
            Self::Expired { cert, detail } => text!["the certificate ", user(cert), " has expired {detail}"],
            Self::Unusable { cert, detail } => text!["the certificate ", user(cert), " can't be used"]
                .because(detail)
                .help("issue a new one with `leasehold certs issue`"),
            Self::NoIdentity { cert } => text!["the certificate ", user(cert), " names no agent"]
                .because("it needs one URI leasehold://ROLE/NAME as alternative name")
                .help("issue one with `leasehold certs issue NAME --dir FOLDER`"),
            Self::WrongIdentity { cert, found_role, found_name, role, name } => text![
                "the certificate ",
                user(cert),
                " belongs to the {found_role} ",
                user(found_name),
                ", but this is the {role} ",
                user(name)
            ]
            .help(text![
                "issue one with `leasehold certs issue ",
                user(name),
                " --role {role} --dir FOLDER`, or use the name in the certificate"
            ]),
            Self::UnusableKey { key, detail } => {
                text!["the key ", user(key), " can't be used"].because(detail)
            }
            Self::Secret { detail } => text!["the secret can't be used"].because(detail),
            Self::Ticket { detail } => text!["the ticket is invalid"].because(detail),
        }
    }
}

/// All faults in the certificates.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.diagnostic())]
pub struct TlsError {
    /// The faults; at least one.
    pub faults: Vec<TlsFault>,
}

impl Diagnose for TlsError {
    fn diagnostic(&self) -> Diagnostic {
        list_faults("certificates are wrong", &self.faults)
    }
}

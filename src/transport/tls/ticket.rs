//! [`Ticket`]: one text with everything that a client needs.

use std::{
    fmt,
    path::{Path, PathBuf},
    str::FromStr,
    sync::Arc,
    time::Duration,
};

use chrono::{DateTime, Utc};
use rustls::pki_types::PrivateKeyDer;

use super::{
    Certificate,
    authority::{Authority, Issued},
    credentials::OwnCertificate,
    pem_source::read_file,
    text_form::{TextForm, TextMistake},
};
use crate::{
    config::{self, ConfigFault, TlsError, TlsFault},
    runtime::{clock, paths::absolute_path},
    types::{AgentName, ClusterName, Role, limits::TLS_EXPIRY_WARNING, text, user},
};

/// Stands for mDNS among the addresses in the text of a ticket. No address looks like it.
const LAN: &str = "lan";

/// Admits one client or reader to a cluster that has a [`Secret`](crate::security::Secret): under one name, with one role, and for
/// a limited time.
///
/// [`Secret::ticket`](crate::security::Secret::ticket) and `leasehold ticket` make one, and
/// [`Client::from_ticket`](crate::Client::from_ticket) uses it. It contains the addresses of agents, the authority, and a
/// certificate with its key, but not the secret. `Debug` and errors never show the key.
///
/// A client logs a warning when a tenth of its ticket's time is left, or 30 days if that is less. Within 5 s after the expiry,
/// agents close the client's connections, and it then loses its leases. [`from_file`](Self::from_file) lets you renew a ticket.
///
/// ```
/// use std::time::Duration;
///
/// use leasehold::security::{Role, Secret, Ticket};
///
/// let day = Duration::from_secs(24 * 60 * 60);
/// let text = Secret::generate().ticket("backup", Role::Client, ["app:7100"], day)?.reveal();
/// let ticket: Ticket = text.parse()?;
/// assert_eq!(ticket.name().as_str(), "backup");
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Clone)]
pub struct Ticket {
    issued: Arc<Issued>,
    role: Role,
    name: AgentName,
    addresses: Vec<String>,
    uses_lan: bool,
    cluster_name: Option<ClusterName>,
    expires: DateTime<Utc>,
    /// For how many seconds it was issued.
    valid_secs: u64,
    /// The file that it was read from.
    file: Option<Arc<Path>>,
}

impl Ticket {
    /// Reads the ticket in a file. A client with it reads the file again every 10 s, and when its ticket has expired. So a ticket can be
    /// renewed without a restart. The new one must have the same name, and no lower role. The client keeps the addresses and the
    /// cluster name that it has started with, and this value never changes. Blocks while it reads.
    ///
    /// # Errors
    /// [`TlsError`] if the file can't be read, or contains anything but a ticket.
    pub fn from_file(path: impl Into<PathBuf>) -> Result<Self, TlsError> {
        let path = path.into();
        let file = path.display().to_string();
        let content = read_file(&path).map_err(|detail| {
            if TextForm::occurs_in(&file) {
                return invalid("the setting needs the path of a file, and not its content");
            }
            TlsError { faults: vec![TlsFault::Unreadable { what: "ticket", file, detail }] }
        })?;
        let ticket: Self = text::decode(&content).map_err(|cause| invalid(cause.to_string()))?.parse()?;
        Ok(Self { file: Some(absolute_path(path).into()), ..ticket })
    }

    pub(super) fn file(&self) -> Option<&Path> {
        self.file.as_deref()
    }

    /// Whether both have the same certificate.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        self.issued.certificate == other.issued.certificate
    }

    /// Checks that a client can go on with this ticket instead of the old one.
    pub(super) fn check_successor_of(&self, old: &Self) -> Result<(), TlsError> {
        if self.name == old.name && self.role.covers(old.role) {
            return Ok(());
        }
        Err(invalid(format!(
            "it belongs to the {} {}, but this is the {} {}; make a ticket for that one, or start this client again",
            self.role,
            user(&self.name),
            old.role,
            user(&old.name)
        )))
    }

    /// Says that it has expired, and what to do.
    pub(super) fn describe_expiry(&self) -> String {
        let remedy = match &self.file {
            Some(file) => format!("write it to {}, which is read again", user(file.display())),
            None => "start this client with it; only a ticket in a file can be renewed".to_owned(),
        };
        let Self { name, expires, .. } = self;
        format!(
            "the ticket of {} has expired at {expires}; make a new one with `leasehold ticket`, and {remedy}",
            user(name)
        )
    }

    pub(super) fn issue(
        authority: &Authority,
        name: &str,
        role: Role,
        addresses: &[String],
        valid_for: Duration,
    ) -> Result<Self, TlsError> {
        if TextForm::occurs_in(name) || addresses.iter().any(|address| TextForm::occurs_in(address)) {
            return Err(invalid(
                "its name or an address is a secret or a ticket; check the order of the arguments",
            ));
        }
        let name = AgentName::new(name).map_err(invalid)?;
        if role == Role::Member {
            return Err(invalid("its role must be client or reader; give a member the secret"));
        }
        let valid_secs = valid_for.as_secs();
        if valid_secs == 0 {
            return Err(invalid("it must be valid for at least 1 s"));
        }
        let normalize = |address: &String| {
            let fault = || ConfigFault::Address { what: "the agent's address", address: address.clone() };
            config::normalize_address(address, false).ok_or_else(|| invalid(fault()))
        };
        let addresses = addresses.iter().map(normalize).collect::<Result<_, _>>()?;
        let expires = (clock::wall_unix_ms() / 1_000).saturating_add(valid_secs);
        Self::new(authority.issue(role, &name, expires)?, addresses, valid_secs).ok_or_else(damaged)
    }

    fn new(issued: Issued, addresses: Vec<String>, valid_secs: u64) -> Option<Self> {
        let Certificate { identity, expires, .. } = Certificate::from_der(&issued.certificate);
        let (role, name) = identity?;
        Some(Self {
            issued: Arc::new(issued),
            role,
            name,
            addresses,
            uses_lan: false,
            cluster_name: None,
            expires,
            valid_secs,
            file: None,
        })
    }

    /// The text, to keep like a password.
    #[must_use]
    pub fn reveal(&self) -> String {
        let Issued { authority, certificate, key } = &*self.issued;
        let addresses = self.addresses.iter().map(String::as_str).chain(self.uses_lan.then_some(LAN));
        let (addresses, valid_secs) = (Vec::from_iter(addresses).join(","), self.valid_secs.to_be_bytes());
        let mut fields: Vec<&[u8]> =
            vec![authority, certificate, key.secret_der(), addresses.as_bytes(), &valid_secs];
        fields.extend(self.cluster_name().map(str::as_bytes));
        TextForm::Ticket.encode(&fields)
    }

    /// The same ticket for a client that connects only to agents with this [cluster name](crate::AgentBuilder::cluster_name).
    ///
    /// # Errors
    /// [`TlsError`] if the name is invalid.
    pub fn with_cluster_name(self, name: &str) -> Result<Self, TlsError> {
        if TextForm::occurs_in(name) {
            return Err(invalid(
                "its cluster name is a secret or a ticket; check the order of the arguments",
            ));
        }
        Ok(Self { cluster_name: Some(ClusterName::new(name).map_err(invalid)?), ..self })
    }

    /// The same ticket for a client that finds the agents [on its LAN](crate::guide::peer_to_peer#one-lan). That client needs the
    /// feature `lan`.
    #[must_use]
    pub fn with_lan(self) -> Self {
        Self { uses_lan: true, ..self }
    }

    /// Whether its client finds the agents on its LAN.
    #[must_use]
    pub fn uses_lan(&self) -> bool {
        self.uses_lan
    }

    /// The cluster name that the agents must have, if there is one.
    #[must_use]
    pub fn cluster_name(&self) -> Option<&str> {
        self.cluster_name.as_ref().map(ClusterName::as_str)
    }

    /// The name of its client.
    #[must_use]
    pub fn name(&self) -> &AgentName {
        &self.name
    }

    /// What its client may do.
    #[must_use]
    pub fn role(&self) -> Role {
        self.role
    }

    /// The addresses of agents. There may be none.
    #[must_use]
    pub fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// The last second in which it is valid.
    #[must_use]
    pub fn expires(&self) -> DateTime<Utc> {
        self.expires
    }

    /// Its certificate, if that is valid now.
    pub(super) fn own_certificate(&self) -> Result<OwnCertificate, TlsError> {
        OwnCertificate::from_secret(&self.issued).map_err(|error| match error.faults.first() {
            Some(TlsFault::Expired { .. }) => {
                invalid(format!("it has expired at {}; make a new one with `leasehold ticket`", self.expires))
            }
            _ => damaged(),
        })
    }

    /// The fault of a process that has another name or role than this ticket.
    pub(super) fn wrong_identity(&self, name: &AgentName) -> TlsError {
        invalid(format!(
            "it belongs to the {} {}, but this is {}; use the name in the ticket, or make another one with `leasehold ticket`",
            self.role,
            user(&self.name),
            user(name)
        ))
    }

    /// Logs a warning if it expires soon, for the time that it was made for. Returns whether it did.
    pub(super) fn warn_if_expiring(&self) -> bool {
        let left = (self.expires - clock::wall_now()).to_std().unwrap_or_default();
        let is_expiring = left < TLS_EXPIRY_WARNING.min(Duration::from_secs(self.valid_secs / 10));
        if is_expiring {
            tracing::warn!(
                agent = %self.name,
                expires = %self.expires,
                "the ticket expires soon, and agents will refuse it then; make a new one with `leasehold ticket`"
            );
        }
        is_expiring
    }
}

impl FromStr for Ticket {
    type Err = TlsError;

    fn from_str(text: &str) -> Result<Self, TlsError> {
        let text = text.trim_start_matches('\u{feff}').trim();
        let fields = match TextForm::Ticket.decode(text) {
            Ok([a, b, c, d, e, cluster_name]) => Ok(([a, b, c, d, e], Some(cluster_name))),
            Err(_) => TextForm::Ticket.decode(text).map(|fields| (fields, None)),
        };
        let (fields, cluster_name) = fields.map_err(|mistake| match mistake {
            TextMistake::Empty => invalid("it is empty; make one with `leasehold ticket`"),
            TextMistake::OtherForm => invalid(
                "it is a secret; give that as the secret (`secret`, --secret-file or LEASEHOLD_SECRET)",
            ),
            TextMistake::NoPrefix => {
                invalid("it doesn't begin like a ticket; make one with `leasehold ticket`")
            }
            TextMistake::Damaged => damaged(),
        })?;
        let [authority, certificate, key, addresses, valid_secs] = fields;
        let key = PrivateKeyDer::Pkcs8(key.into());
        let issued = Issued { authority: authority.into(), certificate: certificate.into(), key };
        let addresses = config::address_list(String::from_utf8(addresses).map_err(|_| damaged())?.split(','));
        let (lan, addresses): (Vec<_>, Vec<_>) = addresses.into_iter().partition(|address| address == LAN);
        let valid_secs = u64::from_be_bytes(valid_secs.try_into().map_err(|_| damaged())?);
        let ticket = Self::new(issued, addresses, valid_secs).ok_or_else(damaged)?;
        let ticket = Self { uses_lan: !lan.is_empty(), ..ticket };
        match cluster_name {
            Some(name) => ticket.with_cluster_name(&String::from_utf8(name).map_err(|_| damaged())?),
            None => Ok(ticket),
        }
    }
}

/// Never prints the key.
impl fmt::Debug for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ticket")
            .field("name", &self.name)
            .field("role", &self.role)
            .field("addresses", &self.addresses)
            .field("uses_lan", &self.uses_lan)
            .field("cluster_name", &self.cluster_name())
            .field("expires", &self.expires)
            .finish_non_exhaustive()
    }
}

fn damaged() -> TlsError {
    invalid("it is incomplete or was changed; copy the whole text again, without quotes")
}

fn invalid(detail: impl ToString) -> TlsError {
    TlsError { faults: vec![TlsFault::Ticket { detail: detail.to_string() }] }
}

//! [`Secret`]: one text for a whole cluster, instead of certificates.
//!
//! A secret is the key of a certificate authority (`authority.rs`). Each process signs a certificate for its own random key, so
//! the handshake and the verifier are those of certificates.
//!
//! Rejected: a password, which can be guessed offline; TLS with a pre-shared key, which has no roles; an exchange of
//! certificates over the network.

use std::{
    fmt,
    path::{Path, PathBuf},
    str::FromStr,
    sync::{Arc, Mutex},
    time::Duration,
};

use super::{
    Ticket,
    authority::Authority,
    pem_source::read_file,
    text_form::{TextForm, TextMistake},
};
use crate::{
    config::{TlsError, TlsFault},
    runtime::{self, lock, paths::absolute_path},
    types::{Role, text, user},
};

/// The maximum number of secrets in one text. Each handshake names all of them.
const SECRETS_MAX: usize = 8;

/// The 256 random bits of one secret.
pub(super) type SecretBits = [u8; 32];

/// The secret of a cluster. It gives agents and clients mutual TLS 1.3, without files for certificates.
///
/// A process with the secret has the rights of a member, under any name. Give the others a [`ticket`](Self::ticket).
///
/// [`generate`](Self::generate) and `leasehold secret` make one, and no other text is accepted, because a password could
/// be guessed. While one secret replaces another, a text has both, with a comma or white space between them. All of them
/// are trusted, and the first one signs tickets. `Debug` and errors never show a secret.
///
/// ```no_run
/// # async fn start() -> leasehold::Result<()> {
/// use leasehold::{Agent, security::Secret};
///
/// let secret = Secret::from_file("/run/secrets/leasehold")?;
/// let founders = ["10.0.0.1:7101", "10.0.0.2:7101", "10.0.0.3:7101"];
/// let agent = Agent::builder("a").listen("10.0.0.1:7101").founders(founders).secret(secret).start().await?;
/// # agent.shutdown().await; Ok(()) }
/// ```
///
/// # The default secret
///
/// Without credentials, agents and clients accept only loopback addresses, and share a secret that only their user can
/// read. The first of them creates it as `~/.local/state/leasehold/default-secret`, or in the directory that
/// `LEASEHOLD_LOCAL_DIR` names. The home directory is that of the user database, whatever `HOME` says.
///
/// A process refuses to start if it can't have that file, as without a home directory, under systemd's `ProtectHome`, or on
/// other systems than Linux and macOS. Give it a secret then, and also if containers share a network but no home.
#[derive(Clone)]
pub struct Secret {
    shared: Arc<SharedSecret>,
}

struct SharedSecret {
    file: Option<PathBuf>,
    /// At least one.
    in_use: Mutex<Arc<[SecretBits]>>,
}

impl Secret {
    /// A new secret of 256 random bits.
    #[must_use]
    pub fn generate() -> Self {
        let mut bits = SecretBits::default();
        // The system comes first, because the generator of a thread repeats itself in a forked process.
        if super::crypto_provider().secure_random.fill(&mut bits).is_err() {
            for half in bits.as_chunks_mut::<16>().0 {
                *half = runtime::random_u128().to_le_bytes();
            }
        }
        Self::new(None, Arc::new([bits]))
    }

    /// Reads the secrets in a file. Agents and clients read it again every 10 s, so a secret can be replaced without a
    /// restart. Clones share what was read. Blocks while it reads.
    ///
    /// # Errors
    /// [`TlsError`] if the file can't be read, or contains anything but secrets.
    pub fn from_file(path: impl Into<PathBuf>) -> Result<Self, TlsError> {
        let path = path.into();
        let secrets = read(&path)?;
        Ok(Self::new(Some(absolute_path(path)), secrets))
    }

    fn new(file: Option<PathBuf>, secrets: Arc<[SecretBits]>) -> Self {
        Self { shared: Arc::new(SharedSecret { file, in_use: Mutex::new(secrets) }) }
    }

    /// Reads the file now, instead of within 10 s. Returns whether the secrets have changed; false without a file. Blocks
    /// while it reads.
    ///
    /// # Errors
    /// [`TlsError`] if the file can't be used. The old secrets stay in use.
    pub fn reload(&self) -> Result<bool, TlsError> {
        let Some(path) = &self.shared.file else { return Ok(false) };
        let secrets = read(path)?;
        let mut in_use = lock(&self.shared.in_use);
        let has_changed = *in_use != secrets;
        if has_changed {
            *in_use = secrets;
        }
        Ok(has_changed)
    }

    /// The text, to keep like a password. Several secrets have commas between them.
    #[must_use]
    pub fn reveal(&self) -> String {
        let texts: Vec<String> = self.in_use().iter().map(|bits| TextForm::Secret.encode(&[bits])).collect();
        texts.join(",")
    }

    /// The certificates of the authorities of these secrets, in PEM. They are public. With them, programs such as curl
    /// verify the HTTP port of an agent.
    ///
    /// # Errors
    /// [`TlsError`] if the cryptography fails.
    pub fn authority(&self) -> Result<String, TlsError> {
        self.in_use().iter().map(|bits| Ok(Authority::derive(bits)?.pem())).collect()
    }

    /// A ticket for one client or reader with this name. It is valid for this time, and only while the agents have the
    /// first of these secrets. `addresses` are those of agents, as `host:port`; without any, the client needs
    /// [`agents`](crate::ClientBuilder::agents). Blocks while it reads the file again, if there is one.
    ///
    /// # Errors
    /// [`TlsError`] if an argument is invalid, the role is [`Role::Member`], or the file can't be used.
    pub fn ticket(
        &self,
        name: &str,
        role: Role,
        addresses: impl IntoIterator<Item = impl Into<String>>,
        valid_for: Duration,
    ) -> Result<Ticket, TlsError> {
        self.reload()?;
        let addresses = crate::config::address_list(addresses);
        Ticket::issue(&Authority::derive(&self.in_use()[0])?, name, role, &addresses, valid_for)
    }

    /// The same `Arc` until the secrets change.
    pub(super) fn in_use(&self) -> Arc<[SecretBits]> {
        lock(&self.shared.in_use).clone()
    }

    pub(super) fn has_file(&self) -> bool {
        self.shared.file.is_some()
    }

    /// Reads the file again, and logs a change or an error. Blocks while it reads.
    pub(super) fn reload_and_log(&self) {
        match self.reload() {
            Ok(false) => {}
            Ok(true) => tracing::info!(
                secrets = self.in_use().len(),
                "the file of the secret has changed: new connections use it"
            ),
            Err(error) => runtime::log_limited!(
                warn,
                %error,
                "the file of the secret can't be used: the old secret stays in use; correct the file, it is read again"
            ),
        }
    }
}

impl FromStr for Secret {
    type Err = TlsError;

    fn from_str(text: &str) -> Result<Self, TlsError> {
        parse(text, "it").map(|secrets| Self::new(None, secrets))
    }
}

/// Prints the name of the file only.
impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Secret").field("file", &self.shared.file).finish_non_exhaustive()
    }
}

fn read(path: &Path) -> Result<Arc<[SecretBits]>, TlsError> {
    let file = path.display().to_string();
    match read_file(path) {
        Ok(content) => {
            let whole = format!("the content of {}", user(&file));
            let text =
                text::decode(&content).map_err(|cause| invalid(format!("{whole} can't be read: {cause}")))?;
            parse(&text, &whole)
        }
        Err(_) if TextForm::occurs_in(&file) => {
            Err(invalid("the setting needs the path of a file, and not its content".to_owned()))
        }
        Err(detail) => Err(TlsError { faults: vec![TlsFault::Unreadable { what: "secret", file, detail }] }),
    }
}

/// `whole` names the text in errors.
fn parse(text: &str, whole: &str) -> Result<Arc<[SecretBits]>, TlsError> {
    let words = text.split(|c: char| c == ',' || c.is_whitespace()).filter(|word| !word.is_empty());
    let mut secrets = Vec::new();
    for (index, word) in words.enumerate() {
        if index == SECRETS_MAX {
            return Err(invalid(format!("{whole} has more than {SECRETS_MAX} secrets; remove the old ones")));
        }
        let bits = TextForm::Secret.decode(word);
        let bits = bits.and_then(|[bits]| SecretBits::try_from(bits).map_err(|_| TextMistake::Damaged));
        secrets.push(bits.map_err(|mistake| match index {
            0 => describe(&mistake, whole),
            _ => describe(&mistake, &format!("part {} of {whole}", index + 1)),
        })?);
    }
    if secrets.is_empty() { Err(describe(&TextMistake::Empty, whole)) } else { Ok(secrets.into()) }
}

fn describe(mistake: &TextMistake, subject: &str) -> TlsError {
    let rest = match mistake {
        TextMistake::Empty => "is empty; make a secret with `leasehold secret` or Secret::generate",
        TextMistake::OtherForm => {
            "is a ticket; give that to a client as its ticket (`ticket`, --ticket-file or LEASEHOLD_TICKET)"
        }
        TextMistake::NoPrefix => {
            "was not generated by leasehold, and may be too weak: a password can be guessed; give the text of the cluster's secret; for a new cluster, make one with `leasehold secret` or Secret::generate"
        }
        TextMistake::Damaged => "is incomplete or was changed; copy the whole text again, without quotes",
    };
    invalid(format!("{subject} {rest}"))
}

fn invalid(detail: String) -> TlsError {
    TlsError { faults: vec![TlsFault::Secret { detail }] }
}

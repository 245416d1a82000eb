//! The permissions of an agent's callers: `--permissions`, `--allow-…` and `--http-token-file`.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use leasehold::{AgentName, LeasePermissions, NamePattern, Permissions, Role};
use serde::Deserialize;

use crate::{args::AgentArgs, error::CliError};

/// The shortest token, in bytes. Shorter ones can be guessed.
const TOKEN_BYTES_MIN: usize = 16;

/// The file of `--permissions`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PermissionsFile {
    /// Without this list, every member is accepted.
    members: Option<Vec<String>>,
    #[serde(default)]
    client: BTreeMap<String, Entry>,
    #[serde(default)]
    reader: BTreeMap<String, Entry>,
    #[serde(default)]
    token: BTreeMap<String, Entry>,
}

/// The permissions of a certificate or a token.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    /// The file with the token.
    file: Option<PathBuf>,
    #[serde(default)]
    acquire: Vec<String>,
    #[serde(default)]
    revoke: Vec<String>,
    #[serde(default)]
    read: Vec<String>,
}

/// Reads all files, and checks them. Blocks.
pub(crate) fn load(args: &AgentArgs) -> Result<Permissions, CliError> {
    let mut permissions = match &args.permissions {
        Some(path) => read_file(path)?,
        None => Permissions::default(),
    };
    for (role, names) in [
        (Role::Member, &args.allow_members),
        (Role::Client, &args.allow_clients),
        (Role::Reader, &args.allow_readers),
    ] {
        for name in names {
            let name = AgentName::new(name).map_err(CliError::usage)?;
            permissions = permissions.certificate(role, name, LeasePermissions::all());
        }
    }
    if let Some(path) = &args.http_token_file {
        let token = read_token(path, "--http-token-file")?;
        permissions = permissions.token("--http-token-file", token, LeasePermissions::all());
    }
    Ok(permissions)
}

fn read_file(path: &Path) -> Result<Permissions, CliError> {
    let error =
        |detail: String| CliError::usage(format!("{}, given by --permissions: {detail}", path.display()));
    let text = fs::read_to_string(path).map_err(|cause| error(format!("{cause}; check the path")))?;
    let file: PermissionsFile = toml::from_str(&text).map_err(|cause| error(cause.to_string()))?;
    // Otherwise the removal of the last client would admit all others.
    let mut permissions = Permissions::default().only_listed(Role::Client).only_listed(Role::Reader);
    let agent_name = |name: &str| AgentName::new(name).map_err(|cause| error(cause.to_string()));
    for name in file.members.iter().flatten() {
        permissions = permissions.certificate(Role::Member, agent_name(name)?, LeasePermissions::all());
    }
    for (role, entries) in [(Role::Client, &file.client), (Role::Reader, &file.reader)] {
        for (name, entry) in entries {
            if entry.file.is_some() {
                return Err(error(format!(
                    "[{role}.{name}] has a file, but only a token needs one; remove it"
                )));
            }
            if role == Role::Reader && !(entry.acquire.is_empty() && entry.revoke.is_empty()) {
                return Err(error(format!(
                    "[{role}.{name}] can only have `read`; issue a client's certificate"
                )));
            }
            let leases = entry.leases().map_err(|cause| error(format!("[{role}.{name}]: {cause}")))?;
            permissions = permissions.certificate(role, agent_name(name)?, leases);
        }
    }
    for (name, entry) in &file.token {
        let Some(token) = &entry.file else {
            return Err(error(format!("[token.{name}] needs `file`, the path of a file with the token")));
        };
        let token = read_token(token, &format!("[token.{name}] in {}", path.display()))?;
        let leases = entry.leases().map_err(|cause| error(format!("[token.{name}]: {cause}")))?;
        permissions = permissions.token(name, token, leases);
    }
    Ok(permissions)
}

impl Entry {
    fn leases(&self) -> Result<LeasePermissions, String> {
        let parse_one = |name: &String| match name.find('*') {
            Some(at) if at + 1 < name.len() => {
                Err(format!("{name:?}: an asterisk stands for the rest of a name, so it must be at the end"))
            }
            _ => name.parse::<NamePattern>().map_err(|error| error.to_string()),
        };
        let parse = |names: &[String]| names.iter().map(parse_one).collect::<Result<Vec<_>, _>>();
        Ok(LeasePermissions {
            acquire: parse(&self.acquire)?,
            revoke: parse(&self.revoke)?,
            read: parse(&self.read)?,
        })
    }
}

fn read_token(path: &Path, given_by: &str) -> Result<String, CliError> {
    let text = fs::read_to_string(path).map_err(|error| {
        CliError::usage(format!("can't read {path:?}, given by {given_by}: {error}; check the path"))
    })?;
    let token = text.trim();
    let is_valid = token.len() >= TOKEN_BYTES_MIN && token.bytes().all(|byte| byte.is_ascii_graphic());
    if !is_valid {
        return Err(CliError::usage(format!(
            "{path:?} must contain one token of at least {TOKEN_BYTES_MIN} characters without spaces; create it with \
             `openssl rand -hex 32`"
        )));
    }
    Ok(token.to_owned())
}

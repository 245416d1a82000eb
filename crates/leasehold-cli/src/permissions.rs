//! The permissions of an agent's callers: `--permissions`, `--allow-…` and the files with bearer tokens.

mod file_format;
mod files;

use std::{os::unix::fs::FileTypeExt as _, path::Path};

use leasehold::{
    diagnostics::{Diagnose as _, Diagnostic, user},
    environment::values::{expand_path, parse_names},
    http::values::{TOKEN_BYTES_MIN, parse_bearer_token},
    leases::look_alike,
    members::AgentName,
    security::{LeasePermissions, NamePattern, Permissions, Role},
};

use self::file_format::{Entry, Names, PermissionsFile};
pub(crate) use self::files::Files;
use crate::{
    args::AgentArgs,
    error::CliError,
    input::{file, path},
};

/// Makes the permissions from these texts, and adds the files that are missing among them. Blocks.
pub(crate) fn load(args: &AgentArgs, files: &mut Files) -> Result<Permissions, CliError> {
    let mut permissions = match &args.permissions {
        Some(path) => read_file(path, files)?,
        None => Permissions::default(),
    };
    for (role, items) in [
        (Role::Member, &args.allow_members),
        (Role::Client, &args.allow_clients),
        (Role::Reader, &args.allow_readers),
    ] {
        if items.is_empty() {
            continue;
        }
        let names = parse_names(&items.join(","))
            .map_err(|why| CliError::usage(format!("--allow-{role} can't be used")).because(why))?;
        for name in &names {
            warn_about(name);
            let name = AgentName::new(name).map_err(CliError::usage)?;
            permissions = permissions.certificate(role, name, LeasePermissions::all());
        }
    }

    // A token that is in both files only reads, because the first name in sorted order counts.
    let only_reading = LeasePermissions { read: LeasePermissions::all().read, ..LeasePermissions::default() };
    for (flag, path, leases) in [
        ("--http-reader-token-file", &args.http_reader_token_file, only_reading),
        ("--http-token-file", &args.http_token_file, LeasePermissions::all()),
    ] {
        if let Some(path) = path {
            permissions = permissions.token(flag, read_token(path, flag, files)?, leases);
        }
    }
    Ok(permissions)
}

fn read_file(path: &Path, files: &mut Files) -> Result<Permissions, CliError> {
    let quoted_path = user(path.display());
    let error = |detail: Diagnostic| {
        CliError::usage(format!("{quoted_path}, given by --permissions")).because(detail)
    };
    let text = files.text(path, file::PERMISSIONS_BYTES_MAX).map_err(error)?;
    // The program that should write it has probably failed. This would shut out every client.
    if text.is_empty() && path.metadata().is_ok_and(|metadata| metadata.file_type().is_fifo()) {
        return Err(error(
            Diagnostic::of("it is an empty pipe").help("check the program that writes it, or use a file"),
        ));
    }
    let file = PermissionsFile::parse(&text)
        .map_err(|(line, message)| error(Diagnostic::of(format!("line {line}")).because(message)))?;
    drop(text);
    if file.members.as_ref().is_some_and(Vec::is_empty) {
        return Err(error(
            Diagnostic::of("`members` is empty")
                .help("list their names, or remove the line to accept every member"),
        ));
    }
    // Otherwise the removal of the last client would admit all others.
    let mut permissions = Permissions::default().only_listed(Role::Client).only_listed(Role::Reader);
    let agent_name = |name: &str| {
        warn_about(name);
        AgentName::new(name).map_err(|cause| error(cause.diagnostic()))
    };
    for name in file.members.into_iter().flatten() {
        permissions = permissions.certificate(Role::Member, agent_name(&name)?, LeasePermissions::all());
    }
    for (role, entries) in [(Role::Client, file.client), (Role::Reader, file.reader)] {
        for (name, entry) in entries {
            if entry.file.is_some() {
                return Err(error(
                    Diagnostic::of(format!("[{role}.{name}] has a file, but only a token needs one"))
                        .help("remove it"),
                ));
            }
            if role == Role::Reader
                && entry.acquire.iter().chain(&entry.revoke).any(|names| !names.is_empty())
            {
                return Err(error(
                    Diagnostic::of(format!("[{role}.{name}] can only have `read`"))
                        .help("issue a client's certificate"),
                ));
            }
            let leases = entry
                .leases()
                .map_err(|cause| error(Diagnostic::of(format!("[{role}.{name}]")).because(cause)))?;
            permissions = permissions.certificate(role, agent_name(&name)?, leases);
        }
    }
    for (name, entry) in file.token {
        let Some(token) = &entry.file else {
            return Err(error(Diagnostic::of(format!(
                "[token.{name}] needs `file`, the path of a file with the token"
            ))));
        };
        let token = path::beside(path, token).map_or_else(|| expand_path(token.clone()), Ok);
        let token = token.map_err(|cause| {
            error(Diagnostic::of(format!("[token.{name}]")).because("`file` can't be used").because(cause))
        })?;
        let token = read_token(&token, &format!("[token.{name}] in {quoted_path}"), files)?;
        let leases = entry
            .leases()
            .map_err(|cause| error(Diagnostic::of(format!("[token.{name}]")).because(cause)))?;
        permissions = permissions.token(name, token, leases);
    }
    Ok(permissions)
}

impl Entry {
    fn leases(self) -> Result<LeasePermissions, Diagnostic> {
        let parse_one = |name: Box<str>| match name.find('*') {
            Some(at) if at + 1 < name.len() => Err(Diagnostic::of(format!("{name:?}"))
                .because("an asterisk stands for the rest of a name, so it must be at the end")),
            _ => {
                warn_about(name.strip_suffix('*').unwrap_or(&name));
                name.parse::<NamePattern>().map_err(|error| error.diagnostic())
            }
        };
        let parse =
            |names: Option<Names>| names.into_iter().flatten().map(parse_one).collect::<Result<Vec<_>, _>>();
        Ok(LeasePermissions {
            acquire: parse(self.acquire)?,
            revoke: parse(self.revoke)?,
            read: parse(self.read)?,
        })
    }
}

/// A permission for a name that only looks right would refuse the caller that it is meant for.
fn warn_about(name: &str) {
    if let Some(warning) = look_alike::warning(name) {
        tracing::warn!("in the permissions, {warning}");
    } else if name.contains(", ") {
        tracing::warn!(
            "in the permissions, {name:?} is one name; to list several, put each in its own quotes"
        );
    }
}

fn read_token(path: &Path, given_by: &str, files: &mut Files) -> Result<String, CliError> {
    let text = files.text(path, file::TOKEN_FILE_BYTES_MAX).map_err(|cause| {
        CliError::usage(format!("can't read {path:?}, given by {given_by}")).because(cause)
    })?;
    let cause = match parse_bearer_token(&text) {
        Err(cause) => cause,
        Ok(token) => {
            if token.starts_with(['"', '\'']) && token.ends_with(['"', '\'']) {
                tracing::warn!(file = %path.display(), "the quotes are a part of the token; callers must send them");
            }
            return Ok(token.to_owned());
        }
    };
    Err(CliError::usage(format!("{path:?}, given by {given_by}, {cause}")).help(format!(
        "it must contain one token of at least {TOKEN_BYTES_MIN} characters without spaces; create it with \
         `openssl rand -hex 32`"
    )))
}

//! `certs`: a certificate authority for the cluster, and certificates for agents and clients.
//!
//! Each file is written completely under a temporary name and synced, and then gets its own name. So a running agent
//! never reads half of a key, and an existing file is not overwritten unless that is asked for. Only the owner can read
//! a key.

mod authority;

use std::{
    fs::{self, File, Permissions},
    io::{self, Write as _},
    os::unix::fs::PermissionsExt as _,
    path::Path,
    time::Duration,
};

use leasehold::{
    diagnostics::Diagnose as _,
    errors::TlsFault,
    http,
    limits::tls::TLS_FILE_BYTES_MAX,
    members::AgentName,
    security::{Certificate, Role, Tls},
};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose, SanType, date_time_ymd,
};
use serde_json::{Value, json};

use self::authority::Authority;
use crate::{
    args::{CertsArgs, CertsCommand, CertsInitArgs, CertsIssueArgs, CertsShowArgs},
    error::{CliError, print_error},
    input,
    output::{self, Table},
    runtime,
};

pub(crate) const HELP: &str = "\
Run `certs init` once, on a machine that is not part of the cluster. Then run
`certs issue` with the names of all agents, and with --role for clients. Give
each of them ca.crt and its own two files, with --tls-ca, --tls-cert and
--tls-key or the variables LEASEHOLD_TLS_CA, LEASEHOLD_TLS_CERT and
LEASEHOLD_TLS_KEY. A certificate is valid for one name and one role, at any
address.

To renew a certificate, replace its files; running agents reload them. To
replace the authority, first give everyone a --tls-ca file with the old and the
new certificate, then issue all certificates again, then remove the old one.

Example:
  leasehold certs init --dir certs";

pub(crate) const INIT_HELP: &str = "\
Give ca.crt to every agent and client. Keep ca.key secret: anyone who has it can
create certificates. Existing files are never overwritten.

Example:
  leasehold certs init --dir certs";

pub(crate) const ISSUE_HELP: &str = "\
File names contain only letters, digits and '-._~'; other characters of a name
are written as %XX.

ca.crt and ca.key may also come from another tool, such as openssl. The key has
no passphrase, and is for ECDSA (P-256 or P-384), Ed25519 or RSA.

To issue certificates with another tool, give them these extensions:
  subjectAltName    URI:leasehold://ROLE/NAME;
                    for a member also DNS:leasehold.internal
  extendedKeyUsage  clientAuth; for a member also serverAuth
  basicConstraints  CA:FALSE, or none

Agents and clients accept these formats, and name the cause of a refusal:
  certificate  PEM, also with a chain or with text around it, or DER;
               not PKCS #7, PKCS #12, or a signature with SHA-1
  key          PKCS #8, SEC 1 or PKCS #1, in PEM or DER, without a passphrase
  key type     ECDSA with P-256 or P-384, Ed25519, or RSA with 2048 to 4096
               bits; no others, such as P-521
The files can't be pipes, because agents and clients read them again.

Example:
  leasehold certs issue a b c --dir certs";

pub(crate) const SHOW_HELP: &str = "\
Fields of --json, for each certificate: file, role (authority, member, client,
reader, or null), name (or null), expires, days_left (negative after the
expiry), fingerprint (SHA-256).

Example:
  leasehold certs show certs";

/// The authority's name in certificates. All authorities have the same one; their keys tell them apart.
const AUTHORITY_NAME: &str = "leasehold certificate authority";
/// X.509 allows at most this many characters in the subject.
const SUBJECT_CHARS_MAX: usize = 64;
/// Certificates are valid from a time in the past, for machines whose clocks are behind.
const BACKDATE: Duration = Duration::from_secs(60 * 60);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const CA_CERT: &str = "ca.crt";
const CA_KEY: &str = "ca.key";
const CERT_MODE: u32 = 0o644;
const KEY_MODE: u32 = 0o600;

pub(crate) fn certs(args: CertsArgs) -> Result<(), CliError> {
    match args.command {
        CertsCommand::Init(args) => init(&args),
        CertsCommand::Issue(args) => issue(&args),
        CertsCommand::Show(args) => show(&args),
    }
}

fn init(args: &CertsInitArgs) -> Result<(), CliError> {
    fs::create_dir_all(&args.dir).map_err(|error| io_error("create the directory", &args.dir, &error))?;
    let (cert_path, key_path) = (args.dir.join(CA_CERT), args.dir.join(CA_KEY));
    if let Some(path) = [&cert_path, &key_path].into_iter().find(|path| path.exists()) {
        return Err(file_exists(path));
    }
    let key = generate_key()?;
    let mut params = authority_params();
    set_validity(&mut params, args.days);
    let cert = params.self_signed(&key).map_err(|error| signing_error(&error))?;
    write_pair((&key_path, &key.serialize_pem()), (&cert_path, &cert.pem()), false)?;
    output::print_line(&format!(
        "{}: give this file to every agent and client\n{}: keep this file secret; it can create certificates",
        cert_path.display(),
        key_path.display()
    ))
}

fn issue(args: &CertsIssueArgs) -> Result<(), CliError> {
    let authority = Authority::load(&args.dir)?;
    let role = Role::from(args.role);
    // Check all names before writing anything.
    let mut names = Vec::new();
    for name in &args.names {
        let name = AgentName::new(name).map_err(CliError::usage)?;
        if name.as_str().contains(',') {
            print_error(&format!(
                "warning: {name:?} is one name; separate several names by spaces, without commas"
            ));
        }
        let file = file_name(&name);
        if file.eq_ignore_ascii_case("ca") {
            return Err(
                CliError::usage("the authority uses the file names of \"ca\"").help("choose another name")
            );
        }
        let paths = ["crt", "key"].map(|extension| args.dir.join(format!("{file}.{extension}")));
        if let Some(path) = paths.iter().find(|path| !args.replace && path.exists()) {
            return Err(file_exists(path));
        }
        names.push((name, paths));
    }
    for (name, [cert_path, key_path]) in names {
        let key = generate_key()?;
        let params = owner_params(role, &name, args.days)?;
        let cert = authority.sign(&params, &key)?;
        let key = key.serialize_pem();
        // Check the result like an agent does when it loads the files.
        let tls = Tls::from_pem(authority.content(), cert.as_bytes(), key.as_bytes());
        let certificate = tls.certificate().map_err(|error| {
            let cause = match error.faults.first() {
                Some(TlsFault::Unusable { detail, .. }) => detail.diagnostic(),
                _ => error.diagnostic(),
            };
            let ca = args.dir.join(CA_CERT);
            CliError::new(format!("a certificate of the authority {ca:?} would not be valid"))
                .because(cause)
                .help("use another authority")
        })?;
        write_pair((&key_path, &key), (&cert_path, &cert), args.replace)?;
        output::print_line(&format!(
            "{}, {}: {role} {name}, expires {}",
            cert_path.display(),
            key_path.display(),
            output::format_time(certificate.expires)
        ))?;
    }
    Ok(())
}

/// The authority's certificate, without its validity.
fn authority_params() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, AUTHORITY_NAME);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

/// The certificate of an agent or a client.
fn owner_params(role: Role, name: &AgentName, days: u16) -> Result<CertificateParams, CliError> {
    let text = |text: String| text.try_into().map_err(|error: rcgen::Error| signing_error(&error));
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    // For other programs to show. Agents read the alternative names, which have no limit.
    if name.as_str().chars().count() <= SUBJECT_CHARS_MAX {
        params.distinguished_name.push(DnType::CommonName, name.as_str());
    }
    params.subject_alt_names = vec![SanType::URI(text(Certificate::uri(role, name))?)];
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if role == Role::Member {
        params.subject_alt_names.push(SanType::DnsName(text(Certificate::MEMBER_HOST.to_owned())?));
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    set_validity(&mut params, days);
    Ok(params)
}

fn set_validity(params: &mut CertificateParams, days: u16) {
    let now = Duration::from_secs(u64::try_from(runtime::wall_clock().timestamp()).unwrap_or(0));
    let date = |since_1970: Duration| date_time_ymd(1970, 1, 1) + since_1970;
    params.not_before = date(now.saturating_sub(BACKDATE));
    params.not_after = date(now.saturating_add(DAY * u32::from(days)));
}

fn generate_key() -> Result<KeyPair, CliError> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
        .map_err(|error| CliError::new(format!("can't generate a key: {error}")))
}

/// The name, with special characters escaped as in a URI.
fn file_name(name: &AgentName) -> String {
    let uri = Certificate::uri(Role::Member, name);
    uri.rsplit_once('/').map_or_else(String::new, |(_, name)| name.to_owned())
}

/// Writes the key first: a certificate without its key is useless.
fn write_pair(key: (&Path, &str), cert: (&Path, &str), replace: bool) -> Result<(), CliError> {
    write_file(key.0, key.1, KEY_MODE, replace)?;
    write_file(cert.0, cert.1, CERT_MODE, replace).map_err(|error| {
        let key = key.0.display();
        CliError::new(error)
            .detail(format!("the new key {key} was written, and has no certificate"))
            .help("remove it, and run this command again")
    })
}

fn write_file(path: &Path, text: &str, mode: u32, replace: bool) -> Result<(), CliError> {
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let write = || -> io::Result<()> {
        let mut file =
            tempfile::Builder::new().permissions(Permissions::from_mode(mode)).tempfile_in(folder)?;
        file.write_all(text.as_bytes())?;
        file.as_file().sync_all()?;

        if replace {
            file.persist(path)?;
        } else {
            file.persist_noclobber(path)?;
        }
        File::open(folder)?.sync_all()
    };

    write().map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => file_exists(path),
        _ => io_error("write", path, &error),
    })
}

fn file_exists(path: &Path) -> CliError {
    CliError::new(format!("{} already exists and was not changed", path.display()))
        .help("choose another --dir, or use `certs issue` with --replace")
}

fn io_error(what: &str, path: &Path, error: &io::Error) -> CliError {
    CliError::new(format!("can't {what} {}: {error}", path.display()))
}

fn signing_error(error: &rcgen::Error) -> CliError {
    CliError::new(format!("can't create the certificate: {error}"))
}

fn show(args: &CertsShowArgs) -> Result<(), CliError> {
    let mut paths = vec![args.path.clone()];
    if args.path.is_dir() {
        let entries = fs::read_dir(&args.path).map_err(|error| io_error("read", &args.path, &error))?;
        paths = entries.filter_map(Result::ok).map(|entry| entry.path()).collect();
        paths.retain(|path| path.extension().is_some_and(|extension| extension == "crt"));
        paths.sort();
        if paths.is_empty() {
            return Err(CliError::new(format!("there is no .crt file in {}", args.path.display()))
                .help("give the path of a certificate"));
        }
    }
    let mut table = Table::new(&["FILE", "ROLE", "NAME", "UNTIL", "DAYS LEFT", "SHA-256"]);
    for path in &paths {
        let pem = input::file::read(path, TLS_FILE_BYTES_MAX)
            .map_err(|cause| CliError::new(format!("can't read {}", path.display())).because(cause))?;
        let file = path.display().to_string();
        for certificate in Certificate::read_pem(&file, &pem).map_err(CliError::new)? {
            if args.json {
                output::print_line(&certificate_json(&file, &certificate).to_string())?;
            } else {
                let (role, name) = owner(&certificate);
                table.add_row([
                    path.file_name().unwrap_or_default().to_string_lossy().into_owned(),
                    role.unwrap_or("?").to_owned(),
                    name.unwrap_or("").to_owned(),
                    output::format_date(certificate.expires).to_string(),
                    days_left(&certificate).to_string(),
                    format!("{}…", certificate.fingerprint.get(..8).unwrap_or_default()),
                ]);
            }
        }
    }
    if args.json { Ok(()) } else { table.print() }
}

/// Whole days until the certificate expires; negative after that.
fn days_left(certificate: &Certificate) -> i64 {
    certificate.expires.signed_duration_since(runtime::wall_clock()).num_seconds().div_euclid(24 * 60 * 60)
}

/// The role and the name of a certificate's owner.
fn owner(certificate: &Certificate) -> (Option<&str>, Option<&str>) {
    match &certificate.identity {
        Some((role, name)) => (Some(role.as_str()), Some(name.as_str())),
        None if certificate.is_authority => (Some("authority"), None),
        None => (None, None),
    }
}

fn certificate_json(file: &str, certificate: &Certificate) -> Value {
    let (role, name) = owner(certificate);
    json!({
        "file": file,
        "role": role,
        "name": name,
        "expires": http::json::time(certificate.expires),
        "days_left": days_left(certificate),
        "fingerprint": certificate.fingerprint,
    })
}

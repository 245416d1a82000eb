//! Reads the certificates and keys for a connection to another system. Each function blocks on the disk, and its errors
//! name the setting.

use std::path::Path;

use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};

use super::small_file;
use crate::types::{limits::TLS_FILE_BYTES_MAX, text};

pub(super) fn system_authorities(setting: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let found = rustls_native_certs::load_native_certs();
    if found.certs.is_empty() {
        return Err(format!("the system has no certificate authorities ({:?}); set {setting}", found.errors));
    }
    Ok(found.certs)
}

fn read_bytes(setting: &str, path: &str) -> Result<Vec<u8>, String> {
    small_file::read(Path::new(path), TLS_FILE_BYTES_MAX)
        .map_err(|error| format!("can't read {setting} {path:?}: {error}"))
}

pub(super) fn read(setting: &str, path: &str) -> Result<Vec<u8>, String> {
    Ok(text::pem_lines(&read_bytes(setting, path)?).into_bytes())
}

pub(super) fn read_certificates(setting: &str, path: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let bytes = read_bytes(setting, path)?;
    let certificates: Result<Vec<_>, _> =
        CertificateDer::pem_slice_iter(text::pem_lines(&bytes).as_bytes()).collect();
    match certificates {
        Ok(certificates) if !certificates.is_empty() => {
            text::check_pem_is_whole(&bytes, certificates.len())
                .map_err(|cause| format!("can't use {setting} {path:?}: {cause}"))?;
            Ok(certificates)
        }
        Ok(_) => {
            Err(format!("{setting} {path:?} contains no certificate; it must be PEM text in UTF-8, not DER"))
        }
        Err(error) => Err(format!("{setting} {path:?} is not valid PEM text: {error}")),
    }
}

pub(super) fn read_key(setting: &str, path: &str) -> Result<PrivateKeyDer<'static>, String> {
    PrivateKeyDer::from_pem_slice(&read(setting, path)?).map_err(|_| {
        format!(
            "{setting} {path:?} contains no private key; it must be PEM text in UTF-8, without a password"
        )
    })
}

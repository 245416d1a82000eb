//! Where certificates and keys come from: PEM files, or PEM texts.

use std::{
    fs::{self, File},
    io::Read as _,
    path::Path,
};

use super::{certificate::sha256, text_form::TextForm};
use crate::{
    config::{TlsError, TlsFault},
    types::limits::TLS_FILE_BYTES_MAX,
};

pub(super) enum PemSource {
    Files { ca: std::path::PathBuf, certificate: std::path::PathBuf, key: std::path::PathBuf },
    Texts(PemTexts),
}

#[derive(Clone)]
pub(super) struct PemTexts {
    pub(super) ca: Vec<u8>,
    pub(super) certificate: Vec<u8>,
    pub(super) key: Vec<u8>,
}

impl PemSource {
    /// The names of authorities, certificate and key in errors.
    pub(super) fn names(&self) -> [String; 3] {
        match self {
            Self::Files { ca, certificate, key } => {
                [ca, certificate, key].map(|path| path.display().to_string())
            }
            Self::Texts(_) => ["ca", "cert", "key"].map(|what| format!("({what}, given as text)")),
        }
    }

    pub(super) fn read(&self) -> Result<PemTexts, TlsError> {
        let (ca, certificate, key) = match self {
            Self::Texts(texts) => return Ok(texts.clone()),
            Self::Files { ca, certificate, key } => (ca, certificate, key),
        };
        let mut faults = Vec::new();
        let mut read = |what, path: &Path| {
            let mut file = path.display().to_string();
            // The error must not print a key.
            let is_content = file.contains("-----BEGIN") || TextForm::occurs_in(&file);
            read_file(path).unwrap_or_else(|mut detail| {
                if is_content {
                    file = "(given as text)".to_owned();
                    detail = "the setting needs the path of a file, and not its content".to_owned();
                }
                faults.push(TlsFault::Unreadable { what, file, detail });
                Vec::new()
            })
        };
        let texts = PemTexts {
            ca: read("authority's certificate", ca),
            certificate: read("certificate", certificate),
            key: read("key", key),
        };
        if faults.is_empty() { Ok(texts) } else { Err(TlsError { faults }) }
    }
}

impl PemTexts {
    /// Detects whether the files have changed.
    pub(super) fn digest(&self) -> Vec<u8> {
        sha256(&[&self.ca, &self.certificate, &self.key].map(|text| sha256(text)).concat())
    }
}

pub(crate) fn read_file(path: &Path) -> Result<Vec<u8>, String> {
    let metadata = fs::metadata(path).map_err(|error| error.to_string())?;
    if metadata.is_dir() {
        return Err("it is not a file, but a directory".to_owned());
    }
    // Reading a pipe could block for ever.
    if !metadata.is_file() {
        return Err("it is not a file, but a pipe or a device, which can't be read again later".to_owned());
    }
    let limit = u64::try_from(TLS_FILE_BYTES_MAX).unwrap_or(u64::MAX);
    let mut bytes = Vec::new();
    let file = File::open(path).map_err(|error| error.to_string())?;
    file.take(limit + 1).read_to_end(&mut bytes).map_err(|error| error.to_string())?;
    if bytes.len() > TLS_FILE_BYTES_MAX {
        return Err(format!("it has more than {TLS_FILE_BYTES_MAX} bytes, which is the limit"));
    }
    Ok(bytes)
}

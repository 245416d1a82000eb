//! Finds certificates and keys in the content of a file, as editors and openssl save it, or says what the file contains
//! instead.

use rustls::{
    crypto::ring::sign::any_supported_type,
    pki_types::{
        CertificateDer, PrivateKeyDer,
        pem::{Error, PemObject as _},
    },
};

use crate::{config::TlsFault, types::text};

const BEGIN: &str = "-----BEGIN ";

/// The certificates in a file: at least one. They are not checked.
///
/// # Errors
/// What is wrong with the file.
pub(super) fn certificates(content: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let text = text::pem_lines(content);
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    match certificates.map_err(|error| describe_error(&error))? {
        found if !found.is_empty() => {
            text::check_pem_is_whole(content, found.len())?;
            Ok(found)
        }
        // The certificate begins with a sequence in a sequence.
        _ if is_der(content) && content.get(4) == Some(&0x30) => Ok(vec![content.to_vec().into()]),
        _ => Err(describe_content(content, &text)),
    }
}

/// The first private key in a file, if TLS can use it.
pub(super) fn key(file: &str, content: &[u8]) -> Result<PrivateKeyDer<'static>, TlsFault> {
    let text = text::pem_lines(content);
    let unusable = |detail: &str| TlsFault::UnusableKey { key: file.to_owned(), detail: detail.to_owned() };
    let malformed = |detail| TlsFault::Malformed { what: "key", file: file.to_owned(), detail };
    let key = match PrivateKeyDer::from_pem_slice(text.as_bytes()) {
        Ok(key) => key,
        Err(_) if text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED") => {
            return Err(unusable(
                "it is encrypted with a passphrase; decrypt it with `openssl pkey -in FILE -out NEW_FILE`",
            ));
        }
        Err(Error::NoItemsFound) => match PrivateKeyDer::try_from(content) {
            Ok(key) if !is_pkcs12(content) => key.clone_key(),
            _ => return Err(malformed(describe_content(content, &text))),
        },
        Err(error) => return Err(malformed(describe_error(&error))),
    };
    any_supported_type(&key).map_err(|_| {
        unusable(
            "it is damaged, or its type is not supported; use ECDSA with P-256 or P-384, Ed25519, or RSA with 2048 to 4096 bits",
        )
    })?;
    Ok(key)
}

/// Whether this is one sequence of DER with 256 bytes or more.
fn is_der(content: &[u8]) -> bool {
    matches!(content, [0x30, 0x82, high, low, rest @ ..] if rest.len() == usize::from(u16::from_be_bytes([*high, *low])))
}

/// Its sequence begins with the version 3.
fn is_pkcs12(content: &[u8]) -> bool {
    is_der(content) && content.get(4..7) == Some(&[2, 1, 3])
}

/// The error's own text could quote a key.
fn describe_error(error: &Error) -> String {
    match error {
        Error::MissingSectionEnd { .. } => "its END line is missing, so it is incomplete",
        Error::IllegalSectionStart { .. } => "its BEGIN line is damaged, or its line breaks are lost",
        _ => "the text between BEGIN and END is damaged",
    }
    .to_owned()
}

/// Says what a file has instead of the expected content.
fn describe_content(content: &[u8], text: &str) -> String {
    let label = text.lines().find_map(|line| line.strip_prefix(BEGIN)?.strip_suffix("-----"));
    match label {
        Some("TRUSTED CERTIFICATE") => {
            "it has a certificate with trust settings, which `openssl x509 -in FILE` removes".to_owned()
        }
        Some("PKCS7") => {
            "it is a PKCS #7 bundle, which `openssl pkcs7 -print_certs -in FILE` unpacks".to_owned()
        }
        Some(label) => format!("it has only other content: {label:.40}"),
        None if content.is_empty() => "it is empty".to_owned(),
        None if is_pkcs12(content) => {
            "it is a PKCS #12 bundle, which `openssl pkcs12 -nodes -in FILE` unpacks".to_owned()
        }
        None => match text::decode(content) {
            Err(cause) if !is_der(content) => cause.to_string(),
            _ => "no line begins with -----BEGIN".to_owned(),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf_16(text: &str) -> Vec<u8> {
        text.encode_utf16().flat_map(u16::to_le_bytes).collect()
    }

    #[test]
    fn joined_file_is_read_whole_or_refused() {
        let [old, new] = [(); 2].map(|()| rcgen::generate_simple_self_signed([]).unwrap().cert);
        let (first, second) = (old.pem(), new.pem());
        let with_mark = |text: &str| utf_16(&format!("\u{feff}{text}"));

        for whole in [
            format!("{first}a comment\n{second}").into_bytes(),
            format!("{}\u{feff}{second}", first.trim_end()).into_bytes(),
            format!("{first}{second}{}", first.replace("CERTIFICATE", "CERTIFICATE REQUEST")).into_bytes(),
            [with_mark(&first), with_mark(&second)].concat(),
        ] {
            assert_eq!(certificates(&whole), Ok(vec![old.der().clone(), new.der().clone()]));
        }

        for (joined, cause) in [
            ([first.as_bytes(), &utf_16(&second)].concat(), "UTF-16"),
            ([&with_mark(&first), second.as_bytes()].concat(), "UTF-16"),
            ([first.as_bytes(), new.der()].concat(), "DER"),
            ([&with_mark(&first), &new.der()[..]].concat(), "DER"),
            ([old.der(), &b"\n"[..], second.as_bytes()].concat(), "DER"),
            (format!("{} {second}", first.trim_end()).into_bytes(), "BEGIN CERTIFICATE"),
            (format!("{first}{}", second.replace("CERT", "TRUSTED CERT")).into_bytes(), "BEGIN CERTIFICATE"),
            (format!("{first}{}", second.replace("CERTIFICATE", "PKCS7")).into_bytes(), "BEGIN CERTIFICATE"),
        ] {
            let refusal = certificates(&joined).unwrap_err();
            assert!(refusal.contains(cause), "{refusal}");
        }
    }
}

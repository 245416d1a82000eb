//! The authority that signs certificates: one from `certs init`, or one from another tool, such as openssl.

use std::{fmt, path::Path};

use leasehold::{
    diagnostics::{Diagnose as _, Diagnostic},
    limits::tls::TLS_FILE_BYTES_MAX,
    text::pem_lines,
};
use rcgen::{CertificateParams, Issuer, KeyIdMethod, KeyPair, PublicKeyData, SignatureAlgorithm, SigningKey};
use rustls::{
    SignatureScheme,
    crypto::ring::sign::any_supported_type,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    sign::Signer,
};
use x509_cert::{
    Certificate,
    der::{self, Any, Decode as _, Encode as _, EncodePem as _, asn1::BitString, pem::LineEnding},
    ext::pkix::{BasicConstraints, SubjectKeyIdentifier},
    name::Name,
    spki::SubjectPublicKeyInfoOwned,
};

use super::{CA_CERT, CA_KEY};
use crate::{error::CliError, input::file};

const ALGORITHMS: [(SignatureScheme, &SignatureAlgorithm); 4] = [
    (SignatureScheme::ECDSA_NISTP256_SHA256, &rcgen::PKCS_ECDSA_P256_SHA256),
    (SignatureScheme::ECDSA_NISTP384_SHA384, &rcgen::PKCS_ECDSA_P384_SHA384),
    (SignatureScheme::ED25519, &rcgen::PKCS_ED25519),
    (SignatureScheme::RSA_PKCS1_SHA256, &rcgen::PKCS_RSA_SHA256),
];

/// The issuer follows the version, the serial number and the algorithm in a `TBSCertificate` (RFC 5280).
const ISSUER_POSITION: usize = 3;

pub(super) struct Authority {
    /// The whole file of certificates.
    content: Vec<u8>,
    /// The certificate in it that belongs to the key.
    certificate: Certificate,
    key: AuthorityKey,
}

impl Authority {
    pub(super) fn load(dir: &Path) -> Result<Self, CliError> {
        let (cert_path, key_path) = (dir.join(CA_CERT), dir.join(CA_KEY));
        let unusable = |path: &Path, cause: Diagnostic| {
            CliError::new(format!("can't use {}", path.display())).because(cause)
        };
        let read = |path: &Path| {
            file::read(path, TLS_FILE_BYTES_MAX).map_err(|cause| {
                let advice =
                    format!(", or create an authority with `leasehold certs init --dir {}`", dir.display());
                unusable(path, if path.exists() { cause } else { cause.ending_with(advice) })
            })
        };
        let (content, key) = (read(&cert_path)?, read(&key_path)?);
        let key = AuthorityKey::parse(&key).map_err(|cause| unusable(&key_path, cause))?;
        let certificates = parse_certificates(&content);
        if certificates.is_empty() {
            let cause = leasehold::security::Certificate::read_pem("it", &content)
                .err()
                .map(|error| error.diagnostic());
            return Err(unusable(
                &cert_path,
                cause.unwrap_or_else(|| Diagnostic::of("its certificate is malformed")),
            ));
        }
        let has_key = |certificate: &Certificate| {
            certificate.tbs_certificate().subject_public_key_info().subject_public_key
                == key.public.subject_public_key
        };
        let Some(certificate) = certificates.into_iter().find(has_key) else {
            return Err(CliError::new(format!(
                "{CA_CERT} and {CA_KEY} in {} don't belong together",
                dir.display()
            ))
            .because("no certificate is for this key")
            .help("use the two files that were created together"));
        };
        if matches!(certificate.tbs_certificate().get_extension::<BasicConstraints>(), Ok(Some((_, found))) if !found.ca)
        {
            return Err(unusable(
                &cert_path,
                Diagnostic::of("it is not the certificate of an authority").help("use one with CA:TRUE"),
            ));
        }
        Ok(Self { content, certificate, key })
    }

    pub(super) fn content(&self) -> &[u8] {
        &self.content
    }

    /// A certificate for this key, in PEM.
    pub(super) fn sign(&self, params: &CertificateParams, key: &KeyPair) -> Result<String, CliError> {
        let (mut params, mut issuer) = (params.clone(), CertificateParams::default());
        let own = self.certificate.tbs_certificate();
        if let Ok(Some((_, SubjectKeyIdentifier(id)))) = own.get_extension() {
            params.use_authority_key_identifier_extension = true;
            issuer.key_identifier_method = KeyIdMethod::PreSpecified(id.as_bytes().to_vec());
        }
        let draft = params.signed_by(key, &Issuer::new(issuer, &self.key)).map_err(failed)?;

        // Verifiers compare the issuer's name byte for byte, and rcgen can't write every name.
        let draft = Certificate::from_der(draft.der()).map_err(failed)?;
        let content = with_issuer(&draft, own.subject()).map_err(failed)?;
        let signature = self.key.sign(&content.to_der().map_err(failed)?).map_err(failed)?;
        to_pem(content, &draft, &signature).map_err(failed)
    }
}

/// The signed part of a certificate, with another issuer. The types of x509-cert can't be changed.
fn with_issuer(draft: &Certificate, issuer: &Name) -> der::Result<Any> {
    let mut fields = Vec::<Any>::from_der(&draft.tbs_certificate().to_der()?)?;
    fields[ISSUER_POSITION] = Any::encode_from(issuer)?;
    Any::encode_from(&fields)
}

/// The certificate with this content and this signature, and with the algorithm of the draft.
fn to_pem(content: Any, draft: &Certificate, signature: &[u8]) -> der::Result<String> {
    let algorithm = Any::encode_from(draft.signature_algorithm())?;
    let signature = Any::encode_from(&BitString::from_bytes(signature)?)?;
    Certificate::from_der(&vec![content, algorithm, signature].to_der()?)?.to_pem(LineEnding::LF)
}

fn failed(error: impl fmt::Display) -> CliError {
    CliError::new(format!("can't create the certificate: {error}"))
}

/// The certificates of a file in PEM or DER that can be parsed.
fn parse_certificates(content: &[u8]) -> Vec<Certificate> {
    let text = pem_lines(content);
    let ders = CertificateDer::pem_slice_iter(text.as_bytes())
        .map_while(Result::ok)
        .chain([content.to_vec().into()]);
    ders.filter_map(|der| Certificate::from_der(&der).ok()).collect()
}

/// rcgen's own keys must be in PKCS #8, and openssl also writes SEC 1 and PKCS #1.
struct AuthorityKey {
    signer: Box<dyn Signer>,
    algorithm: &'static SignatureAlgorithm,
    public: SubjectPublicKeyInfoOwned,
}

impl AuthorityKey {
    fn parse(content: &[u8]) -> Result<Self, Diagnostic> {
        let text = pem_lines(content);
        let der = PrivateKeyDer::from_pem_slice(text.as_bytes()).ok();
        let der =
            der.or_else(|| PrivateKeyDer::try_from(content).ok()).ok_or(if text.contains("ENCRYPTED") {
                Diagnostic::of("it is encrypted with a passphrase")
                    .help("decrypt it with `openssl pkey -in FILE -out NEW_FILE`")
            } else {
                Diagnostic::of("it has no complete private key in PEM or DER format")
                    .help("use the authority's key")
            })?;
        Self::from_der(&der).ok_or(
            Diagnostic::of("it is damaged, or its type is not supported")
                .help("use ECDSA with P-256 or P-384, Ed25519, or RSA with 2048 to 4096 bits"),
        )
    }

    fn from_der(der: &PrivateKeyDer<'_>) -> Option<Self> {
        let key = any_supported_type(der).ok()?;
        let public = SubjectPublicKeyInfoOwned::from_der(&key.public_key()?).ok()?;
        let (signer, algorithm) = ALGORITHMS
            .into_iter()
            .find_map(|(scheme, algorithm)| Some((key.choose_scheme(&[scheme])?, algorithm)))?;
        Some(Self { signer, algorithm, public })
    }
}

impl PublicKeyData for AuthorityKey {
    fn der_bytes(&self) -> &[u8] {
        self.public.subject_public_key.raw_bytes()
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.algorithm
    }
}

impl SigningKey for AuthorityKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        self.signer.sign(message).map_err(|_| rcgen::Error::RemoteKeyError)
    }
}

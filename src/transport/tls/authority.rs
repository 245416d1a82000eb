//! The certificate authority that is derived from a secret, and the certificates that it signs.
//!
//! HKDF turns the secret into the seed of an Ed25519 key. So all processes with the secret have the same authority, and
//! none has to send it. The key and the name of the authority must stay the same in every release.
//!
//! The keys of certificates are random, and have the curve P-256. A certificate of a process is valid at every time: its
//! key exists only in the memory of that process, beside the secret, so an end would protect nothing. Then no clock can
//! be wrong for it, and nothing has to be renewed.
//!
//! The authority can't have the curve P-256, because ring derives no such key from a seed. Browsers don't know Ed25519,
//! so they get a certificate that is signed by its own key.

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, ExtendedKeyUsagePurpose,
    IsCa, KeyPair, KeyUsagePurpose, PublicKeyData, SanType, SignatureAlgorithm, SigningKey, date_time_ymd,
};
use ring::{
    hkdf,
    signature::{Ed25519KeyPair, KeyPair as _},
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::certificate::{Certificate, LATEST_UNIX, sha256};
use crate::{
    config::{TlsError, TlsFault},
    types::{AgentName, Role},
};

const HKDF_SALT: &[u8] = b"leasehold-secret-v1";
const HKDF_INFO: &[u8] = b"authority";

pub(super) struct Authority(CertifiedIssuer<'static, AuthorityKey>);

/// A new certificate, with its key and the certificate of its issuer.
pub(super) struct Issued {
    pub(super) authority: CertificateDer<'static>,
    pub(super) certificate: CertificateDer<'static>,
    pub(super) key: PrivateKeyDer<'static>,
}

impl Authority {
    pub(super) fn derive(secret: &[u8]) -> Result<Self, TlsError> {
        let mut seed = [0; 32];
        let extracted = hkdf::Salt::new(hkdf::HKDF_SHA256, HKDF_SALT).extract(secret);
        extracted
            .expand(&[HKDF_INFO], hkdf::HKDF_SHA256)
            .and_then(|it| it.fill(&mut seed))
            .map_err(failed)?;
        let key = AuthorityKey(Ed25519KeyPair::from_seed_unchecked(&seed).map_err(failed)?);
        // Peers tell each other by this name which secrets they have.
        let id: String = sha256(key.der_bytes()).iter().take(8).map(|byte| format!("{byte:02x}")).collect();
        let mut params = params(&format!("leasehold secret {id}"), LATEST_UNIX);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        CertifiedIssuer::self_signed(params, key).map(Self).map_err(failed)
    }

    pub(super) fn pem(&self) -> String {
        self.0.pem()
    }

    /// A certificate for a new key, which is valid until this second since 1970.
    pub(super) fn issue(&self, role: Role, name: &AgentName, expires: u64) -> Result<Issued, TlsError> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(failed)?;
        let mut params = identity_params(role, name, expires)?;
        params.use_authority_key_identifier_extension = true;
        let certificate = params.signed_by(&key, &self.0).map_err(failed)?.der().clone();
        Ok(Issued { authority: self.0.der().clone(), certificate, key: key.into() })
    }
}

/// A certificate for browsers. No peer accepts it.
#[cfg(feature = "http")]
pub(super) fn self_signed(name: &AgentName) -> Result<Issued, TlsError> {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(failed)?;
    let params = identity_params(Role::Member, name, LATEST_UNIX)?;
    let certificate = params.self_signed(&key).map_err(failed)?.der().clone();
    Ok(Issued { authority: certificate.clone(), certificate, key: key.into() })
}

/// Valid since 1970, so that it also is for a peer whose clock is behind.
fn params(common_name: &str, expires: u64) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.not_before = date_time_ymd(1970, 1, 1);
    params.not_after = params.not_before + Duration::from_secs(expires.min(LATEST_UNIX));
    params
}

/// The name is only in the URI, because a common name can't contain every name.
fn identity_params(role: Role, name: &AgentName, expires: u64) -> Result<CertificateParams, TlsError> {
    let mut params = params(&format!("leasehold {role}"), expires);
    params.subject_alt_names = vec![SanType::URI(Certificate::uri(role, name).try_into().map_err(failed)?)];
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if role == Role::Member {
        params.subject_alt_names.push(SanType::DnsName(Certificate::MEMBER_HOST.try_into().map_err(failed)?));
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    Ok(params)
}

pub(super) fn failed(error: impl std::fmt::Display) -> TlsError {
    let detail = format!(
        "no certificate can be made from it ({error}); check that the system provides random numbers"
    );
    TlsError { faults: vec![TlsFault::Secret { detail }] }
}

struct AuthorityKey(Ed25519KeyPair);

impl PublicKeyData for AuthorityKey {
    fn der_bytes(&self) -> &[u8] {
        self.0.public_key().as_ref()
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &rcgen::PKCS_ED25519
    }
}

impl SigningKey for AuthorityKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        Ok(self.0.sign(message).as_ref().to_vec())
    }
}

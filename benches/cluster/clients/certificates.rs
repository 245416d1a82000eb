//! A certificate authority in a folder. Each process of the benchmark issues its own certificates with it.

use std::{fs, path::Path};

use leasehold::security::{Certificate, Tls};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType,
};

fn authority_params() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "the authority of a benchmark");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}

pub(super) fn create_authority(folder: &Path) {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
    let certificate = authority_params().self_signed(&key).expect("a certificate");
    fs::write(folder.join("ca.crt"), certificate.pem()).expect("a file");
    fs::write(folder.join("ca.key"), key.serialize_pem()).expect("a file");
}

pub(super) struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

impl Authority {
    pub(super) fn read(folder: &Path) -> Self {
        let read = |file| fs::read_to_string(folder.join(file)).expect("a file of the authority");
        let key = KeyPair::from_pem(&read("ca.key")).expect("a key");
        Self { issuer: Issuer::new(authority_params(), key), pem: read("ca.crt") }
    }

    pub(super) fn issue(&self, role: &str, name: &str) -> Tls {
        let mut params = CertificateParams::default();
        let uri = format!("leasehold://{role}/{name}");
        params.subject_alt_names = vec![SanType::URI(uri.try_into().expect("ASCII"))];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if role == "member" {
            let host = Certificate::MEMBER_HOST.try_into().expect("ASCII");
            params.subject_alt_names.push(SanType::DnsName(host));
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let certificate = params.signed_by(&key, &self.issuer).expect("a certificate");
        Tls::from_pem(self.pem.clone(), certificate.pem(), key.serialize_pem())
    }
}

//! Issues valid and invalid certificates for tests.

#![allow(dead_code, reason = "each test uses a part of this module")]

use std::{path::Path, time::Duration};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, SanType, date_time_ymd,
};

/// A certificate authority.
pub(crate) struct Authority {
    issuer: Issuer<'static, KeyPair>,
    /// The authority's certificate.
    pub(crate) pem: String,
}

/// A certificate and its key.
#[derive(Clone)]
pub(crate) struct Issued {
    pub(crate) cert: String,
    pub(crate) key: String,
}

impl Issued {
    /// Writes the authorities' certificates, the certificate and the key to files. Returns the three paths.
    pub(crate) fn write(&self, dir: &Path, name: &str, ca: &str) -> [std::path::PathBuf; 3] {
        let paths = ["ca", "crt", "key"].map(|end| dir.join(format!("{name}.{end}")));
        for (path, text) in paths.iter().zip([ca, &self.cert, &self.key]) {
            // Rename a complete file, so that an agent never reads a part of it.
            let new = path.with_extension("new");
            std::fs::write(&new, text).unwrap();
            std::fs::rename(&new, path).unwrap();
        }
        paths
    }
}

impl Authority {
    pub(crate) fn new() -> Self {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, "an authority for tests");
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let pem = params.self_signed(&key).unwrap().pem();
        Self { issuer: Issuer::new(params, key), pem }
    }

    /// An intermediate authority with one key, and a certificate for each of these expiries, in seconds since 1970.
    pub(crate) fn intermediate(&self, expiries: &[u64]) -> Self {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "an intermediate authority");
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));

        let mut pem = String::new();
        for unix in expiries {
            params.not_after = date_time_ymd(1970, 1, 1) + Duration::from_secs(*unix);
            pem += &params.signed_by(&key, &self.issuer).unwrap().pem();
        }
        Self { issuer: Issuer::new(params, key), pem }
    }

    /// Issues a certificate as `leasehold certs issue` does.
    pub(crate) fn issue(&self, role: &str, name: &str) -> Issued {
        self.issue_with(role, name, |_| {})
    }

    /// Issues a certificate after changing its parameters.
    pub(crate) fn issue_with(
        &self,
        role: &str,
        name: &str,
        change: impl FnOnce(&mut CertificateParams),
    ) -> Issued {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = CertificateParams::default();
        let uri = format!("leasehold://{role}/{name}");
        params.subject_alt_names = vec![SanType::URI(uri.try_into().unwrap())];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if role == "member" {
            params.subject_alt_names.push(SanType::DnsName("leasehold.internal".try_into().unwrap()));
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        change(&mut params);
        let cert = params.signed_by(&key, &self.issuer).unwrap().pem();
        Issued { cert, key: key.serialize_pem() }
    }

    /// Issues a certificate that has expired.
    pub(crate) fn issue_expired(&self, role: &str, name: &str) -> Issued {
        self.issue_with(role, name, |params| {
            params.not_before = date_time_ymd(2001, 1, 1);
            params.not_after = date_time_ymd(2002, 1, 1);
        })
    }

    /// Issues a certificate that expires at this time, in seconds since 1970.
    pub(crate) fn issue_until(&self, role: &str, name: &str, unix: u64) -> Issued {
        self.issue_with(role, name, |params| {
            params.not_after = date_time_ymd(1970, 1, 1) + Duration::from_secs(unix);
        })
    }
}

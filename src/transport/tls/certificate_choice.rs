//! Chooses the certificate that this side shows, if it has several.
//!
//! In a handshake, the answering side names all authorities that it trusts, and the caller names those of its secrets.
//! Each side shows its first certificate of such an authority. So two processes connect if they have any secret in
//! common, and a ticket works as long as the agents have its secret.
//!
//! These names are only hints: the certificate that the other side shows is verified in any case.

use std::sync::Arc;

use rustls::{
    SignatureScheme,
    client::ResolvesClientCert,
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};

use super::credentials::OwnCertificate;

#[derive(Debug)]
pub(super) struct CertificateChoice {
    pub(super) own: Arc<[OwnCertificate]>,
    /// For callers that can't verify the signatures of a secret's authority.
    pub(super) for_browsers: Option<Arc<CertifiedKey>>,
}

impl CertificateChoice {
    /// The first one, if the peer has named none of their authorities.
    fn choose(&self, is_named: impl Fn(&[u8]) -> bool) -> Option<Arc<CertifiedKey>> {
        let is_trusted =
            |own: &&OwnCertificate| own.authority_names.iter().any(|name| is_named(name.as_ref()));
        self.own.iter().find(is_trusted).or(self.own.first()).map(|own| own.key.clone())
    }
}

impl ResolvesClientCert for CertificateChoice {
    fn resolve(&self, authorities: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.choose(|name| authorities.contains(&name))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

impl ResolvesServerCert for CertificateChoice {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        if self.for_browsers.is_some() && !hello.signature_schemes().contains(&SignatureScheme::ED25519) {
            return self.for_browsers.clone();
        }
        let authorities = hello.certificate_authorities().unwrap_or_default();
        self.choose(|name| authorities.iter().any(|authority| authority.as_ref() == name))
    }
}

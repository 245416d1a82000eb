//! Refuses long certificate chains before they are verified.
//!
//! A caller can send hundreds of certificates without valid signatures. webpki would search for a path through all of
//! them to an authority, which takes seconds of CPU time per handshake, for an unknown caller. So the number is checked
//! first. Everything else is left to rustls's own verifiers.

use std::sync::Arc;

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};

use crate::types::limits::TLS_CHAIN_MAX;

/// A verifier that refuses long chains, and asks another verifier about short ones.
#[derive(Debug)]
pub(super) struct ChainLengthVerifier<V: ?Sized> {
    pub(super) verifier: Arc<V>,
    /// The authorities that this side names in the handshake.
    pub(super) named: Vec<DistinguishedName>,
}

fn check_length(intermediates: &[CertificateDer<'_>]) -> Result<(), Error> {
    if intermediates.len() > TLS_CHAIN_MAX {
        return Err(Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure));
    }
    Ok(())
}

/// The methods that both traits have in common.
macro_rules! delegate_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            end_entity: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.verifier.verify_tls12_signature(message, end_entity, signature)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            end_entity: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.verifier.verify_tls13_signature(message, end_entity, signature)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.verifier.supported_verify_schemes()
        }
    };
}

impl ClientCertVerifier for ChainLengthVerifier<dyn ClientCertVerifier> {
    fn offer_client_auth(&self) -> bool {
        self.verifier.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.verifier.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.named
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        check_length(intermediates)?;
        self.verifier.verify_client_cert(end_entity, intermediates, now)
    }

    delegate_signatures!();
}

impl ServerCertVerifier for ChainLengthVerifier<dyn ServerCertVerifier> {
    fn root_hint_subjects(&self) -> Option<&[DistinguishedName]> {
        // TLS permits no empty list.
        (!self.named.is_empty()).then_some(&self.named)
    }

    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        check_length(intermediates)?;
        self.verifier.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
    }

    delegate_signatures!();
}

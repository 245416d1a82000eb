//! Descriptions of failed TLS handshakes: what is wrong, and how to correct it.

use std::io;

use rustls::{AlertDescription, CertificateError, Error};

use super::{super::error::AcceptError, Certificate};

const ONLY_THIS_SIDE_USES_TLS: &str = "the other side does not use TLS, this side does; give both the same secret (`secret`, --secret-file or LEASEHOLD_SECRET) or certificates (`tls`, --tls-ca, --tls-cert and --tls-key), or let this side permit plaintext, too (`danger_plaintext`, --danger-plaintext)";

/// A handshake doesn't tell whether the two belong together. With the real secret, a rehearsed recovery could replace the cluster.
const OTHER_AUTHORITY: &str = "the two sides have different secrets or authorities; keep them different if one side is a rehearsed \
                               recovery or another deployment; otherwise give both the same secret (`secret`, --secret-file or LEASEHOLD_SECRET), or a \
                               ticket that was made from it; with certificates, let each side trust the other's authority";

/// A handshake doesn't tell which certificate of a chain it is.
const HAS_EXPIRED: &str = "has expired (or an intermediate one has, or a clock is wrong); issue a new one with `leasehold certs issue`, or \
                           with `leasehold ticket`; get an intermediate one from your authority";

/// Whether the caller's handshake has failed because the other side doesn't speak TLS.
pub(in super::super) fn has_answered_without_tls(error: &io::Error) -> bool {
    matches!(rustls_error(error), Some(Error::InvalidMessage(_)))
}

/// Whether the caller's handshake has failed because the other side has another secret or authority.
pub(in super::super) fn has_other_authority(error: &io::Error) -> bool {
    matches!(
        rustls_error(error),
        Some(Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature))
    )
}

/// Describes an error of the caller.
pub(in super::super) fn describe_connect_error(error: &io::Error) -> String {
    match rustls_error(error) {
        _ if has_answered_without_tls(error) => ONLY_THIS_SIDE_USES_TLS.to_owned(),
        Some(Error::InvalidCertificate(error)) => {
            format!("the certificate of the agent there {}", describe_invalid_certificate(error))
        }
        Some(Error::AlertReceived(alert)) => {
            format!("the agent there refused this side: {}", describe_alert(*alert))
        }
        Some(other) => format!("TLS: {other}"),
        None if error.kind() == io::ErrorKind::UnexpectedEof => {
            "the other side closed the connection in the TLS handshake; check that it uses TLS".to_owned()
        }
        None => error.to_string(),
    }
}

/// Describes an error of the answering side.
pub(in super::super) fn describe_accept_error(error: &io::Error) -> AcceptError {
    let reason = match rustls_error(error) {
        Some(Error::NoCertificatesPresented) => {
            "the caller has no certificate; give it the secret, a ticket or certificates".to_owned()
        }
        Some(Error::InvalidCertificate(error)) => {
            format!("the caller's certificate {}", describe_invalid_certificate(error))
        }
        Some(Error::AlertReceived(alert)) => {
            format!("the caller refused this side: {}", describe_alert(*alert))
        }
        Some(Error::PeerIncompatible(reason)) => {
            format!("the caller's TLS version is not supported, only TLS 1.3 is ({reason:?})")
        }
        Some(Error::NoApplicationProtocol) => {
            "the caller uses TLS, but not for leasehold (it has another ALPN protocol)".to_owned()
        }
        Some(other) => format!("TLS: {other}"),
        None => return AcceptError::of_io(error),
    };
    reason.into()
}

fn rustls_error(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

fn describe_invalid_certificate(error: &CertificateError) -> String {
    match error {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            HAS_EXPIRED.to_owned()
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "is not valid yet: a clock is wrong".to_owned()
        }
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            format!("is not signed by an authority that this side trusts: {OTHER_AUTHORITY}")
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            format!("does not belong to a member: it lacks the DNS name {}", Certificate::MEMBER_HOST)
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "is for another purpose: only a member's certificate may answer (extended key usage serverAuth), and a caller needs clientAuth".to_owned()
        }
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            "has a signature algorithm that is not supported, such as SHA-1; sign it with SHA-256".to_owned()
        }
        other => format!("is invalid: {other}"),
    }
}

fn describe_alert(alert: AlertDescription) -> String {
    match alert {
        AlertDescription::CertificateExpired => {
            format!("this side's certificate {HAS_EXPIRED}")
        }
        AlertDescription::UnknownCA | AlertDescription::DecryptError => {
            format!("it trusts another certificate authority: {OTHER_AUTHORITY}")
        }
        AlertDescription::CertificateRequired => {
            "it requires a certificate; give this side one (`tls`, --tls-ca, --tls-cert and --tls-key)".to_owned()
        }
        AlertDescription::ProtocolVersion => "it does not support TLS 1.3".to_owned(),
        AlertDescription::NoApplicationProtocol => {
            "it uses TLS, but is not a leasehold agent; give the port that the agent listens on (`listen`, --listen), not its HTTP port".to_owned()
        }
        AlertDescription::BadCertificate
        | AlertDescription::UnsupportedCertificate
        | AlertDescription::CertificateUnknown => {
            format!("it does not accept this side's certificate ({alert:?})")
        }
        other => format!("TLS alert {other:?}"),
    }
}

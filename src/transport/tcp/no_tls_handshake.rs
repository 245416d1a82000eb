//! Replaces `tls_handshake` in a build without the feature `tls`. There is no [`Tls`] value, so none of this code runs.

use super::{
    super::{
        Role,
        error::{AcceptError, NotSentReason},
        security::{PeerIdentity, Security},
        tls::Tls,
    },
    stream::{PeerCertificate, Stream},
};

pub(super) enum VerifiedCertificate {}

impl VerifiedCertificate {
    pub(super) fn identity(&self) -> &PeerIdentity {
        match *self {}
    }

    pub(super) async fn until_invalid(&self) -> String {
        match *self {}
    }

    pub(super) fn own_certificates_have_changed(&self) -> bool {
        match *self {}
    }
}

pub(super) async fn accept(tls: &Tls, _: Stream) -> Result<(Stream, PeerCertificate), AcceptError> {
    match *tls {}
}

#[cfg(feature = "http")]
pub(super) async fn accept_http(tls: &Tls, _: Stream) -> Result<(Stream, PeerCertificate), AcceptError> {
    match *tls {}
}

pub(super) async fn connect(
    tls: &Tls,
    _: Stream,
    _: Role,
    _: &Security,
) -> Result<Option<(Stream, PeerCertificate)>, NotSentReason> {
    match *tls {}
}

pub(super) async fn reload_certificates(tls: Tls) {
    match tls {}
}

//! Certificates, tickets and secrets, in the fuzz target `texts` (feature `test-support`).

use super::{Certificate, Secret, Ticket, certificate, text_form::TextForm};
use crate::testing::fuzz::Choices;

/// Reads the certificate of a peer, or the file of a certificate, a ticket or a secret. A ticket or a secret that is
/// accepted stays the same when it is written and read again.
pub(crate) fn credentials(bytes: &[u8]) {
    let mut choices = Choices::new(bytes);
    let text = match choices.below(5) {
        0 => return peer_certificate(choices.rest()),
        1 => return drop(Certificate::read_pem("fuzzed", choices.rest())),
        2 => String::from_utf8_lossy(choices.rest()).into_owned(),
        // Random text never has the right checksum.
        3 => TextForm::Secret.encode(&choices.parts()),
        _ => TextForm::Ticket.encode(&choices.parts()),
    };

    if let Ok(secret) = text.parse::<Secret>() {
        let written = secret.reveal();
        assert_eq!(written.parse::<Secret>().ok().map(|read| read.reveal()), Some(written));
    }
    if let Ok(ticket) = text.parse::<Ticket>() {
        let written = ticket.reveal();
        assert_eq!(written.parse::<Ticket>().ok().map(|read| read.reveal()), Some(written));
    }
}

/// A certificate has an identity only if it spells that name in the one valid way.
fn peer_certificate(der: &[u8]) {
    let _ = Certificate::from_der(&der.into());
    if let Some((role, name)) = certificate::identity_of(&der.into()) {
        let uri = Certificate::uri(role, &name);
        assert!(der.windows(uri.len()).any(|part| part == uri.as_bytes()), "the certificate lacks {uri}");
    }
}

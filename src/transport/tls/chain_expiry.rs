//! [`ChainExpiry`]: when others begin to refuse a chain of certificates.
//!
//! That is not always the earliest date in the chain. A file may have certificates that no verifier needs, such as an old intermediate
//! one beside its successor. So the verifier decides which dates count.

use std::time::Duration;

use chrono::{DateTime, Utc};
use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, UnixTime},
};

use super::{
    certificate::{Certificate, LATEST_UNIX, expires_unix},
    credentials::{ConnectionSide, date, now, verify_chain},
};

pub(super) const RENEW_INTERMEDIATE: &str =
    "get a new intermediate certificate from your authority, and replace it in the certificate's file";

/// The first of the needed certificates to expire.
#[derive(Debug, Clone, Copy)]
pub(in super::super) struct ChainExpiry {
    /// Its last valid second, since 1970.
    pub(super) unix: u64,
    is_intermediate: bool,
}

impl ChainExpiry {
    /// The chain begins with its owner's certificate, and was verified with these authorities.
    pub(super) fn new(
        authorities: &RootCertStore,
        chain: &[CertificateDer<'_>],
        side: ConnectionSide,
    ) -> Self {
        let mut dates = chain.iter().map(expires_unix);
        let own = dates.next().unwrap_or(LATEST_UNIX);

        // Never in the past, where a newer certificate was not valid yet.
        let is_refused_after =
            |unix: u64| verify_chain(authorities, chain, side, time(now().as_secs().max(unix + 1))).is_err();
        let earlier = dates.filter(|unix| *unix < own && is_refused_after(*unix)).min();
        Self { unix: earlier.unwrap_or(own), is_intermediate: earlier.is_some() }
    }

    pub(super) fn date(self) -> DateTime<Utc> {
        date(time(self.unix))
    }

    /// The owner's certificate, with the date of the chain.
    pub(in super::super) fn certificate(self, own: &CertificateDer<'_>) -> Certificate {
        Certificate { expires: self.date(), ..Certificate::from_der(own) }
    }

    /// What expires, for messages.
    pub(super) fn subject(self) -> &'static str {
        if self.is_intermediate { "intermediate certificate" } else { "certificate" }
    }

    pub(super) fn remedy(self) -> &'static str {
        if self.is_intermediate {
            RENEW_INTERMEDIATE
        } else {
            "issue a new one with `leasehold certs issue`, and replace the files"
        }
    }
}

fn time(unix: u64) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(unix))
}

//! Tests of the key exchange that TLS handshakes negotiate, and of their round trips.

use std::{sync::Arc, time::Duration};

use rustls::{
    ClientConfig, HandshakeKind, NamedGroup, RootCertStore, ServerConfig,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    version::TLS13,
};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::super::tls::{ALPN, Secret, Tls, crypto_provider, member_host};
use crate::{
    testing::certificates::{Authority, Issued},
    types::Role,
};

const X25519_IN_ONE_ROUND_TRIP: (NamedGroup, HandshakeKind) = (NamedGroup::X25519, HandshakeKind::Full);

async fn negotiate(client: Arc<ClientConfig>, server: Arc<ServerConfig>) -> (NamedGroup, HandshakeKind) {
    let (near, far) = tokio::io::duplex(1 << 16);
    let connecting = TlsConnector::from(client).connect(member_host(), near);
    let accepting = TlsAcceptor::from(server).accept(far);
    let (connected, _accepted) = tokio::try_join!(connecting, accepting).unwrap();

    let (_, connection) = connected.get_ref();
    (connection.negotiated_key_exchange_group().unwrap().name(), connection.handshake_kind().unwrap())
}

fn member_of(authority: &Authority) -> Tls {
    let issued = authority.issue("member", "a");
    Tls::from_pem(authority.pem.clone(), issued.cert, issued.key)
}

fn chain_and_key(issued: &Issued) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
    let certificate = CertificateDer::from_pem_slice(issued.cert.as_bytes()).unwrap();
    (vec![certificate], PrivateKeyDer::from_pem_slice(issued.key.as_bytes()).unwrap())
}

fn foreign_client(authority: &Authority, provider: CryptoProvider) -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(authority.pem.as_bytes()).unwrap()).unwrap();
    let (chain, key) = chain_and_key(&authority.issue("client", "b"));
    let builder = ClientConfig::builder_with_provider(provider.into()).with_protocol_versions(&[&TLS13]);
    Arc::new(builder.unwrap().with_root_certificates(roots).with_client_auth_cert(chain, key).unwrap())
}

#[tokio::test]
async fn a_secret_certificates_and_tickets_negotiate_x25519_in_one_round_trip() {
    let secret = Secret::generate();
    let with_secret = Tls::from_secret(secret.clone(), None, "a".parse().unwrap());
    let ticket = secret.ticket("b", Role::Client, ["127.0.0.1:7101"], Duration::from_secs(3_600)).unwrap();
    let with_certificate = member_of(&Authority::new());

    for (kind, caller, callee) in [
        ("secret", &with_secret, &with_secret),
        ("ticket", &Tls::from_ticket(ticket), &with_secret),
        ("certificate", &with_certificate, &with_certificate),
    ] {
        let client = caller.load().unwrap().client_config.clone();
        let server = callee.load().unwrap().server_config.clone();
        assert_eq!(negotiate(client, server).await, X25519_IN_ONE_ROUND_TRIP, "{kind}");
    }
}

/// Other programs, such as the clients for HTTPS, offer all groups.
#[tokio::test]
async fn a_peer_with_all_groups_negotiates_x25519_in_both_directions() {
    let authority = Authority::new();
    let ours = member_of(&authority).load().unwrap();

    let client = foreign_client(&authority, crypto_provider());
    assert_eq!(negotiate(client, ours.server_config.clone()).await, X25519_IN_ONE_ROUND_TRIP);

    let (chain, key) = chain_and_key(&authority.issue("member", "b"));
    let builder =
        ServerConfig::builder_with_provider(crypto_provider().into()).with_protocol_versions(&[&TLS13]);
    let mut server = builder.unwrap().with_no_client_auth().with_single_cert(chain, key).unwrap();
    server.alpn_protocols = vec![ALPN.to_vec()];
    assert_eq!(negotiate(ours.client_config.clone(), server.into()).await, X25519_IN_ONE_ROUND_TRIP);
}

#[cfg(feature = "http")]
#[tokio::test]
async fn the_http_listener_accepts_the_first_hello() {
    use NamedGroup::{X25519, secp256r1, secp384r1};
    let authority = Authority::new();
    let ours = member_of(&authority).load().unwrap();

    for offered in [&[X25519, secp256r1, secp384r1][..], &[secp256r1, secp384r1], &[X25519], &[secp256r1]] {
        let mut provider = crypto_provider();
        provider.kx_groups.retain(|group| offered.contains(&group.name()));
        let negotiated = negotiate(foreign_client(&authority, provider), ours.http_config.clone()).await;
        assert_eq!(negotiated, (offered[0], HandshakeKind::Full), "{offered:?}");
    }
}

/// A client sends a key share only for its first group. The servers of other systems may demand the others.
#[test]
fn clients_of_other_systems_offer_x25519_first() {
    let groups = Vec::from_iter(crypto_provider().kx_groups.iter().map(|group| group.name()));
    assert_eq!(groups, [NamedGroup::X25519, NamedGroup::secp256r1, NamedGroup::secp384r1]);
}

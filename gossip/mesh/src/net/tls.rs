//! Mutual TLS authentication by pinned public keys.
//!
//! The pinned set changes while the node runs. Keys of removed nodes stay pinned, so that those nodes can be told of
//! their removal; every caller that passes TLS is therefore also checked against the peer list. While an invitation
//! is open, any key passes TLS, but it can use only the join protocol.
//!
//! Names, dates and issuers in certificates are ignored: a certificate only carries the node's public key. Only TLS
//! 1.3 is allowed, without session resumption or early data, so no connection can skip the key check.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, ring, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoServerSessionStorage, ParsedCertificate};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use sustain_proto::NodeId;
use sustain_proto::join::JOIN_ALPN;
use sustain_proto::wire::{Lane, VERSIONS_ALPN, Versions};

use crate::error::TlsError;
use crate::identity::NodeKey;

/// The server name that TLS requires. It is not verified. Members add a prefix: see `duplicates.rs`.
pub const SERVER_NAME: &str = "sustain";

/// The bytes that precede the 32-byte key in the SubjectPublicKeyInfo of an Ed25519 key (RFC 8410).
const SPKI_PREFIX: [u8; 12] = [0x30, 0x2a, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 3, 0x21, 0];

/// The node id in a certificate, or `None` if its key is not Ed25519.
pub fn node_of(certificate: &CertificateDer<'_>) -> Option<NodeId> {
    let parsed = ParsedCertificate::try_from(certificate).ok()?;
    let info = parsed.subject_public_key_info();
    let key = info.as_ref().strip_prefix(&SPKI_PREFIX[..])?;
    Some(NodeId::from_bytes(key.try_into().ok()?))
}

/// The keys that TLS accepts.
#[derive(Debug, Default)]
pub struct Pinned {
    nodes: Mutex<BTreeSet<NodeId>>,
    strangers: AtomicBool,
}

impl Pinned {
    /// Replaces the pinned keys.
    pub fn set(&self, nodes: BTreeSet<NodeId>) {
        *self.nodes.lock() = nodes;
    }

    /// Sets whether unpinned keys are accepted too.
    pub(crate) fn accept_unknown(&self, pass: bool) {
        self.strangers.store(pass, Ordering::Release);
    }

    fn passes(&self, node: &NodeId) -> bool {
        self.nodes.lock().contains(node) || self.strangers.load(Ordering::Acquire)
    }
}

/// Checks that the other side has one of the pinned keys.
#[derive(Debug)]
struct Pins {
    pinned: Arc<Pinned>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Pins {
    fn check(&self, certificate: &CertificateDer<'_>, others: &[CertificateDer<'_>]) -> Result<(), Error> {
        let known = node_of(certificate).is_some_and(|node| self.pinned.passes(&node));
        if known && others.is_empty() {
            Ok(())
        } else {
            Err(CertificateError::ApplicationVerificationFailure.into())
        }
    }
}

fn old_version() -> Error {
    Error::General("TLS 1.2 is not supported".to_owned())
}

impl ServerCertVerifier for Pins {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check(certificate, others)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(old_version())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }
}

impl ClientCertVerifier for Pins {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(certificate, others)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(old_version())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }
}

#[expect(deprecated, reason = "ring has no post-quantum key exchange, whose keys do not fit in one packet")]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

fn pins(provider: &CryptoProvider, pinned: Arc<Pinned>) -> Arc<Pins> {
    Arc::new(Pins { pinned, algorithms: provider.signature_verification_algorithms })
}

/// The server settings for all lanes and the join protocol. The first listed protocol that the caller also supports
/// is chosen.
pub fn server(key: &NodeKey, pinned: Arc<Pinned>, versions: Versions) -> Result<QuicServerConfig, TlsError> {
    let provider = provider();
    let mut config = rustls::ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(pins(&provider, pinned))
        .with_single_cert(vec![key.certificate()?], key.private_der())?;
    let lanes = Lane::ALL.into_iter().flat_map(|lane| versions.alpns(lane));
    config.alpn_protocols = lanes.chain([JOIN_ALPN.to_vec(), VERSIONS_ALPN.to_vec()]).collect();
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.max_early_data_size = 0;
    Ok(QuicServerConfig::try_from(config)?)
}

/// The client settings for one lane to exactly this node.
pub fn client(
    key: &NodeKey,
    node: NodeId,
    lane: Lane,
    versions: Versions,
) -> Result<QuicClientConfig, TlsError> {
    client_with_alpn(key, node, versions.alpns(lane).chain([VERSIONS_ALPN.to_vec()]).collect())
}

fn only(node: NodeId) -> Arc<Pinned> {
    let pinned = Pinned::default();
    pinned.set(BTreeSet::from([node]));
    Arc::new(pinned)
}

/// As [`client`], with arbitrary ALPN names.
pub fn client_with_alpn(
    key: &NodeKey,
    node: NodeId,
    protocols: Vec<Vec<u8>>,
) -> Result<QuicClientConfig, TlsError> {
    let provider = provider();
    let mut config = rustls::ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(pins(&provider, only(node)))
        .with_client_auth_cert(vec![key.certificate()?], key.private_der())?;
    config.alpn_protocols = protocols;
    config.resumption = Resumption::disabled();
    config.enable_early_data = false;
    config.enable_sni = true;
    Ok(QuicClientConfig::try_from(config)?)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Expiring keys would break a long-unattended cluster on a single day.
    #[test]
    fn keys_do_not_expire() {
        let (key, stranger) = (NodeKey::generate().unwrap(), NodeKey::generate().unwrap());
        let pins = pins(&provider(), only(key.node_id()));
        let name = ServerName::try_from(SERVER_NAME).unwrap();
        for years in [0, 56, 10_000] {
            let now = UnixTime::since_unix_epoch(Duration::from_secs(years * 31_557_600));
            let passes = |key: &NodeKey| {
                let certificate = key.certificate().unwrap();
                let as_server = pins.verify_server_cert(&certificate, &[], &name, &[], now).is_ok();
                (as_server, pins.verify_client_cert(&certificate, &[], now).is_ok())
            };
            assert_eq!(
                (passes(&key), passes(&stranger)),
                ((true, true), (false, false)),
                "after {years} years"
            );
        }
    }
}

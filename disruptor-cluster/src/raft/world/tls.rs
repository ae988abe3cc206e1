//! TLS 1.3 between nodes that share a secret, without certificates.
//!
//! Each secret yields an Ed25519 key. A node presents the key of its first secret as a raw public key (RFC
//! 7250), and accepts the key of any of its secrets. So secrets can be rotated like those of gossip: append
//! the new secret on all nodes, then move it to the front, and then remove the old one.

use std::io;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use rustls::crypto::{WebPkiSupportedAlgorithms, ring, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{ClientConfig, DigitallySignedStruct, DistinguishedName, Error, ServerConfig, SignatureScheme};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::Socket;
use crate::membership::Secret;

/// What precedes an Ed25519 seed in PKCS #8: RFC 8410, section 7.
const PKCS8_PREFIX: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

pub(crate) struct Tls {
    connector: TlsConnector,
    acceptor: TlsAcceptor,
}

impl Tls {
    /// Sets up TLS for dialling and for accepting. In both roles, this node presents the key of its first
    /// secret, and accepts a peer with the key of any of the `secrets`. Returns `None` if there is no secret.
    #[expect(deprecated, reason = "the other provider needs cmake on some systems")]
    pub(crate) fn new(secrets: &[Secret]) -> Option<Self> {
        let own = Arc::new(derive_key(secrets.first()?));
        let provider = Arc::new(ring::default_provider());
        // The public keys that a peer may present. Despite its name, `cert` holds one raw public key.
        let keys = secrets.iter().flat_map(|secret| derive_key(secret).cert).collect();
        let verifier = Arc::new(Verifier { keys, algorithms: provider.signature_verification_algorithms });
        let mut client = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&TLS13])
            .expect("ring has TLS 1.3")
            .dangerous()
            .with_custom_certificate_verifier(Arc::<Verifier>::clone(&verifier))
            .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(Arc::clone(&own))));
        let mut server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .expect("ring has TLS 1.3")
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(own)));
        // Turn session resumption off at both ends, so that every connection checks the peer's key.
        client.resumption = Resumption::disabled();
        server.send_tls13_tickets = 0;
        Some(Self { connector: Arc::new(client).into(), acceptor: Arc::new(server).into() })
    }

    pub(crate) async fn connect(&self, socket: TcpStream) -> io::Result<Socket> {
        // rustls requires a server name, but `Verifier` ignores it.
        let name = ServerName::from(socket.peer_addr()?.ip());
        Ok(Box::new(self.connector.connect(name, socket).await?))
    }

    pub(crate) async fn accept(&self, socket: TcpStream) -> io::Result<Socket> {
        Ok(Box::new(self.acceptor.accept(socket).await?))
    }
}

/// Derives an Ed25519 key pair from a secret. The raw public key takes the place of a certificate.
fn derive_key(secret: &Secret) -> CertifiedKey {
    // The derived 32 bytes are the private key's seed. rustls takes the key in the PKCS #8 format.
    let der =
        PrivatePkcs8KeyDer::from([&PKCS8_PREFIX[..], &secret.derive(b"disruptor-cluster raft")].concat());
    let private = ring::sign::any_eddsa_type(&der).expect("any 32 bytes are a seed");
    let public = private.public_key().expect("ring knows the public key").to_vec();
    CertifiedKey::new(vec![public.into()], private)
}

#[derive(Debug)]
struct Verifier {
    keys: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    /// Accepts the key that a peer presents only if one of this node's secrets yields the same key.
    fn check(&self, key: &CertificateDer<'_>) -> Result<(), Error> {
        if self.keys.iter().any(|known| known.as_ref() == key.as_ref()) {
            Ok(())
        } else {
            Err(Error::General("its first secret isn't one of ours".to_owned()))
        }
    }
}

/// The methods that both verifiers share.
macro_rules! signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(Error::General("TLS 1.2 isn't offered".to_owned()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            key: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let key = SubjectPublicKeyInfoDer::from(key.as_ref());
            verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ED25519]
        }

        fn requires_raw_public_keys(&self) -> bool {
            true
        }
    };
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        key: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check(key).map(|()| ServerCertVerified::assertion())
    }

    signatures!();
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        key: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(key).map(|()| ClientCertVerified::assertion())
    }

    signatures!();
}

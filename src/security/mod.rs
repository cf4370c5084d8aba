//! TLS identities, handshakes, and the sealing of frames.
//!
//! `rustls` authenticates both ends of a connection with TLS 1.3. Keys that are exported from it (RFC 8446, section
//! 7.5) then seal the frames: see [`crate::wire::seal`]. The TLS connection itself carries no data.
//!
//! A certificate proves a name. [`Roles`] say what the holder of each name may do.

mod check;
mod der;
mod handshake;
pub(crate) mod pem;
mod refusal;
mod roles;
mod socket;
mod trust;
mod withdrawn;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustls::ConfigBuilder;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{WantsServerCert, WebPkiClientVerifier};
use rustls::sign::SigningKey;

pub use self::handshake::Handshake;
pub(crate) use self::handshake::TLS_RECORD;
pub(crate) use self::refusal::CertificateRefusal;
pub use self::roles::{CertificateRole, Roles};
pub use self::socket::FrameSocket;
pub(crate) use self::trust::HolderCheck;
use self::trust::{ANY_NODE, NodeVerifier, TrustedAuthorities};

/// Time before an expiry from which on it is reported.
pub const EXPIRY_NOTICE: Duration = Duration::from_secs(30 * 86_400);

/// Files with the identity of a node or a client, in PEM format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credentials {
    /// Certificates of the accepted authorities, two during a rotation, and their revocation lists.
    pub authorities: Vec<PathBuf>,
    /// The own certificate, and those between it and an authority.
    pub certificate: PathBuf,
    /// The private key of the own certificate.
    pub key: PathBuf,
}

/// The reason why an identity cannot be used, with advice.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SecurityError(pub String);

/// A loaded identity, for both ends of connections.
#[derive(Clone, Debug)]
pub struct TlsIdentity {
    client: Arc<rustls::ClientConfig>,
    /// Like `client`, for keys of datagrams.
    datagrams: Arc<rustls::ClientConfig>,
    server: Arc<rustls::ServerConfig>,
    https: Arc<rustls::ServerConfig>,
    kafka: Arc<rustls::ServerConfig>,
    /// Like `https`, but asks for no certificate.
    open_https: Arc<rustls::ServerConfig>,
    verifier: Arc<NodeVerifier>,
    authorities: TrustedAuthorities,
}

impl Credentials {
    /// Loads the files. Fails if one is missing or invalid, or if the key does not belong to the certificate.
    #[cfg_attr(not(internals), doc(hidden))]
    pub fn load(&self) -> Result<TlsIdentity, SecurityError> {
        self.load_for(None)
    }

    /// Like [`Credentials::load`], for a client that accepts only servers with this name in their certificate.
    pub(crate) fn load_for(&self, node_name: Option<&str>) -> Result<TlsIdentity, SecurityError> {
        let authorities = TrustedAuthorities::load(&self.authorities)?;
        let chain = pem::read_certificates(&self.certificate).map_err(in_file(&self.certificate))?;
        let (key, _) = load_signing_key(&self.key).map_err(in_file(&self.key))?;
        let verifier = Arc::new(authorities.for_nodes(node_name)?);
        let tls13 = &[&rustls::version::TLS13];
        let unusable = |error: rustls::Error| in_file(&self.certificate)(check::explain(&error));
        let mut client = rustls::ClientConfig::builder_with_provider(Arc::new(provider()))
            .with_protocol_versions(tls13)
            .expect("the provider has TLS 1.3")
            .dangerous()
            .with_custom_certificate_verifier(Arc::<NodeVerifier>::clone(&verifier))
            .with_client_auth_cert(chain.clone(), key.clone_key())
            .map_err(unusable)?;
        // A session that is resumed would outlive the rotation of an authority.
        client.resumption = rustls::client::Resumption::disabled();
        let server_for = |clients: Arc<dyn ClientCertVerifier>| {
            let mut server =
                server_builder(clients).with_single_cert(chain.clone(), key.clone_key()).map_err(unusable)?;
            // Tickets would arrive among the frames.
            server.send_tls13_tickets = 0;
            Ok(server)
        };
        let kafka = Arc::new(server_for(Arc::new(authorities.for_clients(false)))?);
        let open_https = Arc::new(server_for(WebPkiClientVerifier::no_client_auth())?);
        let mut server = server_for(Arc::new(authorities.for_clients(true)))?;
        let https = Arc::new(server.clone());
        let mut datagrams = client.clone();
        for protocols in [&mut datagrams.alpn_protocols, &mut server.alpn_protocols] {
            protocols.push(handshake::DATAGRAMS_PROTOCOL.to_vec());
        }
        let (client, datagrams) = (Arc::new(client), Arc::new(datagrams));
        Ok(TlsIdentity { client, datagrams, server: Arc::new(server), https, kafka, open_https, verifier, authorities })
    }
}

fn server_builder(clients: Arc<dyn ClientCertVerifier>) -> ConfigBuilder<rustls::ServerConfig, WantsServerCert> {
    rustls::ServerConfig::builder_with_provider(Arc::new(provider()))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("the provider has TLS 1.3")
        .with_client_cert_verifier(clients)
}

/// Reads a private key, and checks that it can sign.
pub(crate) fn load_signing_key(path: &Path) -> Result<(PrivateKeyDer<'static>, Arc<dyn SigningKey>), String> {
    let key = pem::read_key(path)?;
    let signing = provider().key_provider.load_private_key(key.clone_key()).map_err(|_| {
        "is damaged, or is a key of another type than P-256, P-384, Ed25519, or RSA with 2048 to 4096 bits; create one \
         with `plimsoll cert`"
    })?;
    Ok((key, signing))
}

/// Adds the file to an error.
fn in_file<E: fmt::Display>(path: &Path) -> impl Fn(E) -> SecurityError {
    move |error| SecurityError(format!("{}: {error}", path.display()))
}

/// Returns the cryptography of `ring`, which also seals the frames. It is a third faster for short ones than
/// `aws-lc-rs`, and has no licence beyond those that Plimsoll accepts.
///
/// It offers no key exchange on the curve P-384. That takes more than a millisecond, which strangers could request for
/// each of their connections. Every implementation of TLS 1.3 has P-256.
#[allow(deprecated, reason = "rustls prefers providers with post-quantum key exchange, which `ring` lacks")]
fn provider() -> CryptoProvider {
    use rustls::crypto::ring::{default_provider, kx_group};
    CryptoProvider { kx_groups: vec![kx_group::X25519, kx_group::SECP256R1], ..default_provider() }
}

impl TlsIdentity {
    /// Starts a handshake with a node.
    pub fn dial(&self) -> Handshake {
        dial(&self.client)
    }

    /// Starts a handshake with a node that only agrees on keys for datagrams.
    pub fn dial_for_datagrams(&self) -> Handshake {
        dial(&self.datagrams)
    }

    /// Starts a handshake with the other end of an accepted connection.
    pub fn accept(&self) -> Handshake {
        let connection = rustls::ServerConnection::new(Arc::clone(&self.server));
        Handshake::new(connection.expect("the configuration is complete").into())
    }

    /// Whether a node's valid certificate, or one between it and an authority, expires within [`EXPIRY_NOTICE`].
    pub fn expire_soon(&self, certificates: &[CertificateDer<'_>]) -> bool {
        let Some((certificate, intermediates)) = certificates.split_first() else { return false };
        let soon = Duration::from_secs(UnixTime::now().as_secs()) + EXPIRY_NOTICE;
        self.verifier.verify(certificate, intermediates, UnixTime::since_unix_epoch(soon)).is_err()
    }

    /// Whether a revocation list names a certificate of this chain.
    pub(crate) fn is_withdrawn(&self, chain: &[CertificateDer<'_>]) -> bool {
        chain.iter().any(|certificate| self.authorities.withdrawn.contains(certificate))
    }

    /// Whether the authorities accept this chain from a client now.
    pub(crate) fn accepts_client(&self, chain: &[CertificateDer<'_>]) -> bool {
        let Some((certificate, intermediates)) = chain.split_first() else { return false };
        self.authorities.for_clients(true).verify_client_cert(certificate, intermediates, UnixTime::now()).is_ok()
    }

    /// Like [`TlsIdentity::kafka`], but the handshake itself refuses a client. Kafka has no other way to give a reason.
    pub(crate) fn kafka_for(
        &self,
        holders: Box<dyn HolderCheck>,
        needs_certificate: bool,
    ) -> Arc<rustls::ServerConfig> {
        let mut clients = self.authorities.for_clients(needs_certificate);
        clients.holders = Some(holders);
        let mut server = server_builder(Arc::new(clients)).with_cert_resolver(Arc::clone(&self.kafka.cert_resolver));
        server.send_tls13_tickets = 0;
        Arc::new(server)
    }

    /// Returns the configuration for Kafka clients. It also accepts those without a certificate, which need a password.
    pub fn kafka(&self) -> Arc<rustls::ServerConfig> {
        Arc::clone(&self.kafka)
    }

    /// Returns the configuration for HTTPS without client certificates.
    pub(crate) fn open_https(&self) -> Arc<rustls::ServerConfig> {
        Arc::clone(&self.open_https)
    }

    /// Returns the configuration for HTTPS.
    pub fn https(&self) -> Arc<rustls::ServerConfig> {
        Arc::clone(&self.https)
    }
}

fn dial(config: &Arc<rustls::ClientConfig>) -> Handshake {
    let anyone = ServerName::try_from(ANY_NODE).expect("a valid name");
    let connection = rustls::ClientConnection::new(Arc::clone(config), anyone);
    Handshake::new(connection.expect("the configuration suits any name").into())
}

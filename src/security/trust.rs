//! The authorities that an identity trusts, and the certificates that they have withdrawn.

use std::path::PathBuf;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, RootCertStore, SignatureScheme};

use super::withdrawn::WithdrawnCertificates;
use super::{SecurityError, check, in_file, pem, provider};

/// The name in the handshakes of clients. Nodes ignore it.
pub(super) const ANY_NODE: &str = "node.plimsoll";

/// Length of the authorities' names up to which a handshake lists them. Java accepts messages of up to 32 KiB.
const HINTS_BYTES_MAX: usize = 16 << 10;

/// Decides during a handshake whether the holder of a verified certificate may connect.
pub(crate) trait HolderCheck: std::fmt::Debug + Send + Sync {
    fn admits(&self, certificate: &CertificateDer<'_>) -> bool;
}

/// The content of the files of [`super::Credentials::authorities`].
#[derive(Clone, Debug)]
pub(super) struct TrustedAuthorities {
    roots: Arc<RootCertStore>,
    pub(super) withdrawn: Arc<WithdrawnCertificates>,
}

impl TrustedAuthorities {
    pub(super) fn load(paths: &[PathBuf]) -> Result<TrustedAuthorities, SecurityError> {
        let mut authorities = Vec::new();
        let mut withdrawn = WithdrawnCertificates::default();
        for path in paths {
            let lists = pem::read_revocation_lists(path).map_err(in_file(path))?;
            for list in &lists {
                withdrawn.add(list).map_err(|error| error.to_string()).map_err(in_file(path))?;
            }
            let certificates = match pem::read_certificates(path) {
                Err(_) if !lists.is_empty() => Vec::new(),
                certificates => certificates.map_err(in_file(path))?,
            };
            for certificate in certificates {
                let checked = RootCertStore::empty().add(certificate.clone());
                checked.map_err(|error| check::explain(&error)).map_err(in_file(path))?;
                authorities.push(certificate);
            }
        }
        withdrawn.sift(&mut authorities);
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(authorities);
        if roots.is_empty() {
            return Err(SecurityError("no authority is named, or all are withdrawn; give a ca.pem in `ca`".to_owned()));
        }
        Ok(TrustedAuthorities { roots: Arc::new(roots), withdrawn: Arc::new(withdrawn) })
    }

    /// Returns the checks of a client's certificate. Unless it `is_required`, a client may also show none.
    pub(super) fn for_clients(&self, is_required: bool) -> ClientVerifier {
        let builder = WebPkiClientVerifier::builder_with_provider(Arc::clone(&self.roots), Arc::new(provider()));
        let builder = if is_required { builder } else { builder.allow_unauthenticated() };
        let hints_bytes: usize = self.roots.subjects().iter().map(|name| name.as_ref().len() + 2).sum();
        let builder = if hints_bytes > HINTS_BYTES_MAX { builder.clear_root_hint_subjects() } else { builder };
        let inner = builder.build().expect("`load` has checked the authorities");
        ClientVerifier { inner, withdrawn: Arc::clone(&self.withdrawn), holders: None }
    }

    /// Returns the checks of a node's certificate, which must have this name, if there is one.
    pub(super) fn for_nodes(&self, name: Option<&str>) -> Result<NodeVerifier, SecurityError> {
        let parse = |name: &str| {
            ServerName::try_from(name.to_owned()).map_err(|_| {
                SecurityError(format!("node_name is {name:?}; give a DNS name of the nodes' certificates"))
            })
        };
        let inner = WebPkiServerVerifier::builder_with_provider(Arc::clone(&self.roots), Arc::new(provider()))
            .build()
            .expect("`load` has checked the authorities");
        Ok(NodeVerifier { inner, withdrawn: Arc::clone(&self.withdrawn), name: name.map(parse).transpose()? })
    }
}

fn check_chain(
    withdrawn: &WithdrawnCertificates,
    certificate: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
) -> Result<(), rustls::Error> {
    if withdrawn.contains(certificate) || intermediates.iter().any(|intermediate| withdrawn.contains(intermediate)) {
        return Err(CertificateError::Revoked.into());
    }
    Ok(())
}

/// Accepts the certificates for clients that an authority has signed, and has not withdrawn.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    inner: Arc<dyn ClientCertVerifier>,
    withdrawn: Arc<WithdrawnCertificates>,
    pub(super) holders: Option<Box<dyn HolderCheck>>,
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.inner.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        check_chain(&self.withdrawn, end_entity, intermediates)?;
        let verified = self.inner.verify_client_cert(end_entity, intermediates, now)?;
        if self.holders.as_ref().is_some_and(|holders| !holders.admits(end_entity)) {
            // The client gets the alert `access_denied`.
            return Err(CertificateError::ApplicationVerificationFailure.into());
        }
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

/// Accepts the certificates for servers that an authority has signed. Plimsoll's greeting names the node, so the name
/// in the certificate need not be that of an address.
#[derive(Debug)]
pub(super) struct NodeVerifier {
    inner: Arc<WebPkiServerVerifier>,
    withdrawn: Arc<WithdrawnCertificates>,
    /// The name that all nodes of the cluster have, and no other server.
    name: Option<ServerName<'static>>,
}

impl NodeVerifier {
    pub(super) fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        check_chain(&self.withdrawn, certificate, intermediates)?;
        let any = ServerName::try_from(ANY_NODE).expect("a valid name");
        // The name is the last check of the verifier.
        match self.inner.verify_server_cert(certificate, intermediates, self.name.as_ref().unwrap_or(&any), &[], now) {
            Err(rustls::Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) if self.name.is_none() => Ok(()),
            verdict => verdict.map(drop),
        }
    }
}

impl ServerCertVerifier for NodeVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.verify(end_entity, intermediates, now)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("TLS 1.2 is not supported".to_owned()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

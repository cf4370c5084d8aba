//! The authorities that an identity trusts, and the certificates that they have withdrawn.

use std::path::PathBuf;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime};
use rustls::server::{ClientCertVerifierBuilder, WebPkiClientVerifier};
use rustls::{CertificateError, DigitallySignedStruct, RootCertStore, SignatureScheme};

use super::{SecurityError, check, in_file, pem, provider};

/// The name in the handshakes of clients. Nodes ignore it.
pub(super) const ANY_NODE: &str = "node.plimsoll";

/// The content of the files of [`super::Credentials::authorities`].
#[derive(Debug)]
pub(super) struct TrustedAuthorities {
    roots: Arc<RootCertStore>,
    lists: Vec<CertificateRevocationListDer<'static>>,
}

impl TrustedAuthorities {
    pub(super) fn load(paths: &[PathBuf]) -> Result<TrustedAuthorities, SecurityError> {
        let mut roots = RootCertStore::empty();
        let mut lists = Vec::new();
        let mut files_with_lists = Vec::new();
        for path in paths {
            let found = pem::read_revocation_lists(path).map_err(in_file(path))?;
            let certificates = match pem::read_certificates(path) {
                Err(_) if !found.is_empty() => Vec::new(),
                certificates => certificates.map_err(in_file(path))?,
            };
            for certificate in certificates {
                roots.add(certificate).map_err(|error| check::explain(&error)).map_err(in_file(path))?;
            }
            files_with_lists.extend(found.iter().map(|_| path));
            lists.extend(found);
        }
        if roots.is_empty() {
            return Err(SecurityError("no authority is named; give its ca.pem in `ca`".to_owned()));
        }
        let roots = Arc::new(roots);
        for (list, path) in lists.iter().zip(files_with_lists) {
            let alone = TrustedAuthorities { roots: Arc::clone(&roots), lists: vec![list.clone()] };
            let advice = "give a complete list in version 2, with a number and a next update";
            let unusable = |error| format!("has a revocation list that cannot be used ({error}); {advice}");
            alone.for_clients().build().map_err(unusable).map_err(in_file(path))?;
        }
        Ok(TrustedAuthorities { roots, lists })
    }

    pub(super) fn has_lists(&self) -> bool {
        !self.lists.is_empty()
    }

    /// Returns the checks of a client's certificate. An authority without a list has withdrawn nothing.
    pub(super) fn for_clients(&self) -> ClientCertVerifierBuilder {
        WebPkiClientVerifier::builder_with_provider(Arc::clone(&self.roots), Arc::new(provider()))
            .with_crls(self.lists.iter().cloned())
            .allow_unknown_revocation_status()
    }

    /// Returns the checks of a node's certificate, which must have this name, if there is one.
    pub(super) fn for_nodes(&self, name: Option<&str>) -> Result<NodeVerifier, SecurityError> {
        let parse = |name: &str| {
            ServerName::try_from(name.to_owned()).map_err(|_| {
                SecurityError(format!("node_name is {name:?}; give a DNS name of the nodes' certificates"))
            })
        };
        let inner = WebPkiServerVerifier::builder_with_provider(Arc::clone(&self.roots), Arc::new(provider()))
            .with_crls(self.lists.iter().cloned())
            .allow_unknown_revocation_status()
            .build()
            .expect("`load` has checked the authorities and the lists");
        Ok(NodeVerifier { inner, name: name.map(parse).transpose()? })
    }
}

/// Accepts the certificates for servers that an authority has signed. Plimsoll's greeting names the node, so the name
/// in the certificate need not be that of an address.
#[derive(Debug)]
pub(super) struct NodeVerifier {
    inner: Arc<WebPkiServerVerifier>,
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

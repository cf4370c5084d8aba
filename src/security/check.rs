//! Checks that an identity can connect, and plain words for the errors of `rustls`.

use rustls::pki_types::UnixTime;
use rustls::server::danger::ClientCertVerifier as _;
use rustls::{CertificateError, Error};

use super::{Credentials, SecurityError, TrustedAuthorities, in_file, pem};

impl Credentials {
    /// Checks that the files load, and that the authorities accept the certificate from a client now.
    pub fn check(&self) -> Result<(), SecurityError> {
        self.check_trust(false, UnixTime::now())
    }

    /// Checks that the authorities accept the certificate at the time `at`: from a client, and if `is_node`, also from
    /// the accepting end of a connection.
    pub(crate) fn check_trust(&self, is_node: bool, at: UnixTime) -> Result<(), SecurityError> {
        self.load()?;
        let authorities = TrustedAuthorities::load(&self.authorities)?;
        let chain = pem::read_certificates(&self.certificate).map_err(in_file(&self.certificate))?;
        let mut result = authorities.for_clients(true).verify_client_cert(&chain[0], &chain[1..], at).map(drop);
        if is_node && result.is_ok() {
            result = authorities.for_nodes(None)?.verify(&chain[0], &chain[1..], at);
        }
        result.map_err(|error| explain(&error)).map_err(in_file(&self.certificate))
    }
}

/// Returns what is wrong with a certificate, and the remedy. The text continues the name of its file.
pub(super) fn explain(error: &Error) -> &'static str {
    use CertificateError as Cause;
    match error {
        Error::InconsistentKeys(_) => {
            "belongs to another key than the configured key; give the two files of one holder"
        }
        Error::InvalidCertificate(Cause::UnknownIssuer | Cause::BadSignature) => {
            "is not signed by a configured authority; name its authority in `ca`, or sign it with `plimsoll cert`"
        }
        Error::InvalidCertificate(Cause::Expired | Cause::ExpiredContext { .. }) => {
            "has expired; renew it with `plimsoll cert`"
        }
        Error::InvalidCertificate(Cause::Revoked) => "was withdrawn; give its holder the new certificate and key",
        Error::InvalidCertificate(Cause::NotValidForName | Cause::NotValidForNameContext { .. }) => {
            "lacks the name in `node_name`, so it is no node of this cluster; check the address, or renew the nodes' \
             certificates with `plimsoll cert`"
        }
        Error::InvalidCertificate(Cause::NotValidYet | Cause::NotValidYetContext { .. }) => {
            "is not valid yet; check the clock of this machine"
        }
        Error::InvalidCertificate(Cause::InvalidPurpose | Cause::InvalidPurposeContext { .. }) => {
            "lacks an extended key usage: a client needs clientAuth, a node also serverAuth; use `plimsoll cert`"
        }
        _ if matches!(inner_cause(error), Some(webpki::Error::UnsupportedCertVersion)) => {
            "has X.509 version 1; sign it with an extension, as by `openssl x509 -req -extfile`, or use `plimsoll cert`"
        }
        _ if matches!(inner_cause(error), Some(webpki::Error::CaUsedAsEndEntity)) => {
            "is the certificate of an authority; give a certificate that this authority has signed"
        }
        _ => "is damaged, or has an algorithm or extension that is not supported; create one with `plimsoll cert`",
    }
}

/// Returns a cause for which `rustls` has no variant of its own.
fn inner_cause(error: &Error) -> Option<&webpki::Error> {
    let Error::InvalidCertificate(CertificateError::Other(cause)) = error else { return None };
    cause.0.downcast_ref()
}

//! Names and expiry of certificates.

use std::path::Path;
use std::time::{Duration, SystemTime};

use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate};

use crate::security::{CertificateRole, Credentials, Roles, SecurityError, pem};

/// Returns the DNS names in a certificate, then its common name. Empty if it cannot be read.
pub(crate) fn names(certificate: &CertificateDer<'_>) -> Vec<String> {
    let Ok((_, parsed)) = X509Certificate::from_der(certificate) else { return Vec::new() };
    let mut names = Vec::new();
    if let Ok(Some(alternatives)) = parsed.subject_alternative_name() {
        names.extend(alternatives.value.general_names.iter().filter_map(|name| match name {
            GeneralName::DNSName(name) => Some((*name).to_owned()),
            _ => None,
        }));
    }
    names.extend(parsed.subject().iter_common_name().filter_map(|name| name.as_str().ok()).map(str::to_owned));
    let mut seen = std::collections::BTreeSet::new();
    names.retain(|name| seen.insert(name.clone()));
    names
}

/// Returns whether the certificate in a file has this name or IP address.
pub(crate) fn has_name(path: &Path, name: &str) -> bool {
    let Ok(chain) = pem::read_certificates(path) else { return false };
    let host = ParsedCertificate::try_from(&chain[0]).ok().zip(ServerName::try_from(name).ok());
    host.is_some_and(|(parsed, host)| rustls::client::verify_server_name(&parsed, &host).is_ok())
        || names(&chain[0]).iter().any(|found| found == name)
}

/// Checks that peers with the same authorities and roles accept a node's certificate.
pub(crate) fn check_own(credentials: &Credentials, roles: &Roles) -> Result<(), SecurityError> {
    credentials.check_trust(true, UnixTime::now())?;
    let names = pem::read_certificates(&credentials.certificate).map(|chain| names(&chain[0])).unwrap_or_default();
    match roles.of(names.iter().map(String::as_str)) {
        Some((_, CertificateRole::Node)) => Ok(()),
        found => Err(SecurityError(format!(
            "{} lacks the role `node`; set {:?} = \"node\" in [security.roles] of every node",
            credentials.certificate.display(),
            found.map(|(name, _)| name).or(names.first().map(String::as_str)).unwrap_or_default()
        ))),
    }
}

/// Returns when the first of the certificates expires: the own one, or that of an authority.
pub(crate) fn first_expiry(credentials: &Credentials) -> Option<SystemTime> {
    let files = credentials.authorities.iter().chain([&credentials.certificate]);
    files.filter_map(|path| expiry_in(path)).min()
}

/// Returns when the first certificate of a file expires.
pub(crate) fn expiry_in(path: &Path) -> Option<SystemTime> {
    expiry(&pem::read_certificates(path).ok()?[0])
}

fn expiry(certificate: &CertificateDer<'_>) -> Option<SystemTime> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let seconds = u64::try_from(parsed.validity().not_after.timestamp()).ok()?;
    Some(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds))
}

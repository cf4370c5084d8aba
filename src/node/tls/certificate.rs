//! Names and expiry of certificates.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use x509_parser::prelude::{FromDer as _, GeneralName, ParsedExtension, X509Certificate, X509Extension};

use crate::config::{Config, SecurityConfig};
use crate::security::{CertificateRole, Credentials, SecurityError, pem};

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
    pem::read_certificates(path)
        .is_ok_and(|chain| is_for_host(&chain[0], name) || names(&chain[0]).iter().any(|found| found == name))
}

/// Returns whether a client that verifies this name or IP address accepts the certificate.
pub(super) fn is_for_host(certificate: &CertificateDer<'_>, name: &str) -> bool {
    let host = ParsedCertificate::try_from(certificate).ok().zip(ServerName::try_from(name).ok());
    host.is_some_and(|(parsed, host)| rustls::client::verify_server_name(&parsed, &host).is_ok())
}

/// Returns a warning if this node's certificate lacks the host at which Kafka clients reach the node.
pub(crate) fn check_kafka_host(config: &Config) -> Option<String> {
    let host = config.kafka_address(config.own_member()?)?.host().to_string();
    let warning = format!("Kafka clients that verify the host reject this node: its certificate lacks {host}");
    (!has_name(&config.security.certificate, &host)).then_some(warning)
}

/// Checks that peers with the same authorities and roles accept a node's certificate.
pub(crate) fn check_own(config: &SecurityConfig) -> Result<(), SecurityError> {
    let Some(credentials) = config.credentials() else { return Ok(()) };
    credentials.check_trust(true, UnixTime::now())?;
    if let Some(name) = config.node_name.as_ref().filter(|name| !has_name(&credentials.certificate, name)) {
        let path = credentials.certificate.display();
        let advice = "renew it with `plimsoll cert`, or correct the key";
        return Err(SecurityError(format!("{path} lacks the name {name:?} of security.node_name; {advice}")));
    }
    let roles = config.roles();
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

/// Returns when the first certificate expires: of the own chain, of the authorities above it, or at the top of a file
/// of authorities. A company's bundle may hold expired authorities that no node uses.
pub(crate) fn first_expiry(credentials: &Credentials) -> Option<SystemTime> {
    let chain = pem::read_certificates(&credentials.certificate).unwrap_or_default();
    let of_files = credentials.authorities.iter().filter_map(|path| expiry_in(path));
    let ahead = of_files.filter(|expiry| *expiry > SystemTime::now());
    ahead.chain(chain_expiry(&chain, &read_all(&credentials.authorities))).min()
}

/// Returns the certificates in those files that can be read.
pub(super) fn read_all(paths: &[PathBuf]) -> Vec<CertificateDer<'static>> {
    paths.iter().filter_map(|path| pem::read_certificates(path).ok()).flatten().collect()
}

/// Returns when the first certificate of a chain, or of the authorities above it, expires.
pub(super) fn chain_expiry(chain: &[CertificateDer<'_>], authorities: &[CertificateDer<'_>]) -> Option<SystemTime> {
    let mut chain = chain.to_vec();
    let mut authorities = authorities.to_vec();
    let mut at = 0;
    while let Some(certificate) = chain.get(at) {
        let issuer = X509Certificate::from_der(certificate).ok().map(|(_, parsed)| parsed.issuer().as_raw().to_vec());
        let issuers = authorities.extract_if(.., |authority| {
            X509Certificate::from_der(authority).is_ok_and(|(_, it)| Some(it.subject().as_raw()) == issuer.as_deref())
        });
        // A renewed authority may stand beside its former certificate.
        chain.extend(issuers.max_by_key(expiry));
        at += 1;
    }
    chain.iter().filter_map(expiry).min()
}

/// Returns the common name in a certificate's file, and its DNS names and IP addresses.
pub(super) fn subject_in(path: &Path) -> Option<(Option<String>, Vec<String>)> {
    let chain = pem::read_certificates(path).ok()?;
    let (_, parsed) = X509Certificate::from_der(&chain[0]).ok()?;
    let common_name = parsed.subject().iter_common_name().find_map(|name| name.as_str().ok()).map(str::to_owned);
    let as_text = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let short = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            short.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from)).ok().map(|ip| ip.to_string())
        }
        _ => None,
    };
    let alternatives = parsed.subject_alternative_name().ok().flatten();
    Some((common_name, alternatives.iter().flat_map(|it| &it.value.general_names).filter_map(as_text).collect()))
}

/// Returns whether the certificate in a file names the key of its authority. Strict clients require that.
pub(super) fn names_authority_key(path: &Path) -> bool {
    let Ok(chain) = pem::read_certificates(path) else { return false };
    let is_key_id =
        |it: &X509Extension<'_>| matches!(it.parsed_extension(), ParsedExtension::AuthorityKeyIdentifier(_));
    X509Certificate::from_der(&chain[0]).is_ok_and(|(_, parsed)| parsed.extensions().iter().any(is_key_id))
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

//! The authority that signs the certificates of a cluster.

use std::fmt;
use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};

use crate::security::Credentials;

/// Years for which new certificates are valid.
const VALID_YEARS: i32 = 10;

/// Signs the certificates of a cluster. Its files are `ca.pem` and `ca.key`.
pub struct Authority {
    directory: PathBuf,
    domain: String,
    issuer: Issuer<'static, KeyPair>,
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Authority of {} in {}", self.domain, self.directory.display())
    }
}

impl Authority {
    /// Loads the authority in `directory`, or creates one for the cluster with this name.
    pub fn open(directory: &Path, cluster: &str) -> io::Result<Authority> {
        fs::create_dir_all(directory).map_err(|error| at(directory, error))?;
        let (certificate, key) = (directory.join("ca.pem"), directory.join("ca.key"));
        let issuer = if certificate.exists() {
            let text = fs::read_to_string(&certificate).map_err(|error| at(&certificate, error))?;
            let pair = fs::read_to_string(&key).map_err(|error| at(&key, error))?;
            let pair = KeyPair::from_pem(&pair).map_err(|error| at(&key, error))?;
            Issuer::from_ca_cert_pem(&text, pair).map_err(|error| at(&certificate, error))?
        } else {
            let mut params = parameters(&format!("Plimsoll cluster {cluster}"), &[])?;
            params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
            params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
            let pair = new_key().map_err(|error| at(&key, error))?;
            let signed = params.self_signed(&pair).map_err(|error| at(&certificate, error))?;
            write_new(&key, &pair.serialize_pem(), 0o600)?;
            write_new(&certificate, &signed.pem(), 0o644)?;
            Issuer::new(params, pair)
        };
        // Domains have letters, digits and hyphens.
        let in_domain = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' };
        let domain: String = cluster.chars().map(in_domain).collect();
        Ok(Authority { directory: directory.to_owned(), domain: domain.trim_matches('-').to_owned(), issuer })
    }

    /// Returns the name in the certificate of this holder: `node1.books` for node 1 of the cluster `books`.
    pub fn name_of(&self, holder: &str) -> String {
        format!("{holder}.{}", self.domain)
    }

    /// Returns the files with a client's certificate, and creates them if they are missing.
    pub fn issue_for_client(&self, holder: &str) -> io::Result<Credentials> {
        self.issue(holder, false, None)
    }

    /// Returns the files with a node's certificate, and creates them if they are missing. It also authenticates the
    /// accepting end of a connection. It names `host`, a DNS name or an IP address, because Kafka clients verify that.
    pub fn issue_for_node(&self, holder: &str, host: Option<String>) -> io::Result<Credentials> {
        self.issue(holder, true, host)
    }

    fn issue(&self, holder: &str, is_node: bool, host: Option<String>) -> io::Result<Credentials> {
        let credentials = Credentials {
            authorities: vec![self.directory.join("ca.pem")],
            certificate: self.directory.join(format!("{holder}.pem")),
            key: self.directory.join(format!("{holder}.key")),
        };
        if credentials.certificate.exists() {
            return Ok(credentials);
        }
        let name = self.name_of(holder);
        let names: Vec<String> = [name.clone()].into_iter().chain(host).collect();
        let mut params = parameters(&name, &names)?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if is_node {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let pair = new_key().map_err(|error| at(&credentials.key, error))?;
        let signed = params.signed_by(&pair, &self.issuer).map_err(|error| at(&credentials.certificate, error))?;
        write_new(&credentials.key, &pair.serialize_pem(), 0o600)?;
        write_new(&credentials.certificate, &signed.pem(), 0o644)?;
        Ok(credentials)
    }
}

/// Creates a key on the curve P-256. Signing with it takes 20 us. With P-384, which `rcgen` would choose, it takes a
/// millisecond, and strangers can make a node sign for each of their connections.
fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

fn parameters(common_name: &str, names: &[String]) -> io::Result<CertificateParams> {
    let mut params = CertificateParams::new(names).map_err(|error| at(Path::new(common_name), error))?;
    params.distinguished_name.remove(DnType::CommonName);
    params.distinguished_name.push(DnType::CommonName, common_name);
    let (first, last) = valid_years(SystemTime::now());
    params.not_before = rcgen::date_time_ymd(first, 1, 1);
    params.not_after = rcgen::date_time_ymd(last, 12, 31);
    Ok(params)
}

/// Returns the first and the last year in which a certificate is valid. The first one is over, because clocks differ.
fn valid_years(now: SystemTime) -> (i32, i32) {
    let age = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    // Near midnight on New Year's Eve, this can be the next year.
    let year = 1970 + (age.as_secs() / 31_556_952) as i32;
    (year - 1, year + VALID_YEARS)
}

fn write_new(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    let created = fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
    created.and_then(|mut file| file.write_all(text.as_bytes())).map_err(|error| at(path, error))
}

/// Adds the path to an error.
fn at(path: &Path, error: impl fmt::Display) -> io::Error {
    io::Error::other(format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Regression: a certificate of the last hours of 2026 was not valid before 2027.
    #[test]
    fn certificate_is_valid_at_once() {
        let evening = SystemTime::UNIX_EPOCH + Duration::from_secs(1_798_758_000);
        assert!(valid_years(evening).0 <= 2026);
    }
}

//! The authority that signs the certificates of a cluster.

mod revocation;
mod signer;

use std::fmt;
use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};
use ring::rand::{SecureRandom as _, SystemRandom};
use rustls::pki_types::{DnsName, UnixTime};

use self::signer::FileKey;
use super::certificate;
pub use crate::security::EXPIRY_NOTICE;
use crate::security::{Credentials, pem};

/// Years for which new certificates are valid.
const VALID_YEARS: i32 = 10;

/// The first label of the name that all nodes have, and no client.
const NODES_LABEL: &str = "plimsoll-node";

/// The start of the name of each authority that Plimsoll creates.
pub(super) const NAME_PREFIX: &str = "Plimsoll cluster";

/// Signs the certificates of a cluster. Its files are `ca.pem` and `ca.key`.
pub struct Authority {
    directory: PathBuf,
    domain: String,
    issuer: Issuer<'static, FileKey>,
}

/// The holder of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Holder {
    /// A client with this name.
    Client(String),
    /// A node with this name, and the DNS name or IP address at which Kafka clients reach it.
    Node(String, Option<String>),
}

/// The occasion on which [`Authority::renew`] replaces a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Renewal {
    /// It expires soon, or cannot connect. Its key stays, unless it was withdrawn.
    IfNeeded,
    /// In any case, with the same key.
    Always,
    /// In any case, with a new key.
    NewKey,
}

/// The result of [`Authority::provide`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Provision {
    /// The holder had no certificate.
    Created,
    /// The certificate is sound, and stays.
    Kept,
    /// The certificate is new, for this reason. The former one is in `HOLDER.pem.old`.
    Renewed(String),
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Authority of {} in {}", self.domain, self.directory.display())
    }
}

impl Authority {
    /// Loads the authority in `directory`, or creates one for the cluster with this name. If the directory has
    /// certificates of nodes, new names end like theirs: a restored cluster keeps its certificates.
    pub fn open(directory: &Path, cluster: &str) -> io::Result<Authority> {
        fs::create_dir_all(directory).map_err(|error| at(directory, error))?;
        let (certificate, key) = (directory.join("ca.pem"), directory.join("ca.key"));
        match (certificate.exists(), key.exists()) {
            (false, false) => create_authority(cluster, &certificate, &key)?,
            (true, false) => return Err(at(&key, "is missing; copy the authority's key there while you sign")),
            (false, true) => return Err(at(&certificate, "is missing beside ca.key; copy it there from a node")),
            (true, true) => {}
        }
        let chain = pem::read_certificates(&certificate).map_err(|error| at(&certificate, error))?;
        let signer = FileKey::read(&key).map_err(|error| at(&key, error))?;
        let issuer = Issuer::from_ca_cert_der(&chain[0], signer).map_err(|error| at(&certificate, error))?;
        // Domains have letters, digits and hyphens.
        let in_domain = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' };
        let domain: String = cluster.chars().map(in_domain).collect();
        let domain = domain_of_nodes(directory).unwrap_or_else(|| domain.trim_matches('-').to_owned());
        Ok(Authority { directory: directory.to_owned(), domain, issuer })
    }

    /// Returns the same authority, whose new names end with this domain.
    #[must_use]
    pub fn with_domain(self, domain: &str) -> Authority {
        Authority { domain: domain.to_owned(), ..self }
    }

    /// Returns the name that the certificates of all nodes have: the value for a client's `node_name`.
    pub fn node_name(&self) -> String {
        let name = self.name_of(NODES_LABEL);
        if DnsName::try_from(name.as_str()).is_ok() && !self.domain.is_empty() {
            return name;
        }
        // The last label of a DNS name is no number, and has 1 to 63 characters.
        format!("{NODES_LABEL}.c{:.62}", self.domain).trim_end_matches('-').to_owned()
    }

    fn certificate_path(&self) -> PathBuf {
        self.directory.join("ca.pem")
    }

    /// Returns the name in the certificate of this holder: `node1.books` for node 1 of the cluster `books`.
    pub fn name_of(&self, holder: &str) -> String {
        format!("{holder}.{}", self.domain)
    }

    /// Returns the files with a client's certificate. Creates or renews them as [`Authority::provide`] does.
    pub fn issue_for_client(&self, holder: &str) -> io::Result<Credentials> {
        Ok(self.provide(&Holder::Client(holder.to_owned()), false)?.0)
    }

    /// Returns the files with a node's certificate. Creates or renews them as [`Authority::provide`] does. It also
    /// authenticates the accepting end of a connection. It names `host`, a DNS name or an IP address, because Kafka
    /// clients verify that.
    pub fn issue_for_node(&self, holder: &str, host: Option<String>) -> io::Result<Credentials> {
        Ok(self.provide(&Holder::Node(holder.to_owned(), host), false)?.0)
    }

    /// Returns the files of a certificate that can connect. Renews a certificate that expires within
    /// [`EXPIRY_NOTICE`], or that does not fit its key, its names or this authority. With `must_renew`, renews any
    /// certificate. An existing key stays, unless its certificate was withdrawn.
    pub fn provide(&self, holder: &Holder, must_renew: bool) -> io::Result<(Credentials, Provision)> {
        self.renew(holder, if must_renew { Renewal::Always } else { Renewal::IfNeeded })
    }

    /// Like [`Authority::provide`]. A renewed certificate keeps all its names. A former key is in `HOLDER.key.old`.
    pub fn renew(&self, holder: &Holder, renewal: Renewal) -> io::Result<(Credentials, Provision)> {
        let _lock = self.lock()?;
        self.renew_locked(holder, renewal)
    }

    /// Waits until no other command changes the directory.
    fn lock(&self) -> io::Result<fs::File> {
        let path = self.directory.join("ca.key");
        fs::File::open(&path).and_then(|file| file.lock().map(|()| file)).map_err(|error| at(&path, error))
    }

    fn renew_locked(&self, holder: &Holder, renewal: Renewal) -> io::Result<(Credentials, Provision)> {
        let files = self.files_of(holder)?;
        let (names, is_node) = match holder {
            Holder::Client(stem) => (vec![self.name_of(stem)], false),
            Holder::Node(stem, host) => {
                ([self.name_of(stem)].into_iter().chain(host.clone()).chain([self.node_name()]).collect(), true)
            }
        };
        let is_withdrawn = self.has_withdrawn(&files.certificate)?;
        let provision = match flaw(&files, &names, is_node) {
            _ if !files.certificate.exists() => Provision::Created,
            _ if is_withdrawn => Provision::Renewed("it was withdrawn; its key is new, too".to_owned()),
            _ if renewal == Renewal::NewKey => Provision::Renewed("a new key was requested".to_owned()),
            Some(flaw) => Provision::Renewed(flaw.to_owned()),
            None if renewal == Renewal::Always => Provision::Renewed("that was requested".to_owned()),
            None => return Ok((files, Provision::Kept)),
        };
        self.sign(&files, &names, is_node, is_withdrawn || renewal == Renewal::NewKey)?;
        Ok((files, provision))
    }

    /// Withdraws all certificates that a holder has ever had, by a revocation list in `ca.pem`. The holder gets a new
    /// key and certificate. Nodes and clients refuse the former ones once they have loaded that file.
    pub fn withdraw(&self, holder: &Holder) -> io::Result<Credentials> {
        let _lock = self.lock()?;
        self.add_to_list(&self.files_of(holder)?.certificate)?;
        Ok(self.renew_locked(holder, Renewal::NewKey)?.0)
    }

    fn files_of(&self, holder: &Holder) -> io::Result<Credentials> {
        let (Holder::Client(stem) | Holder::Node(stem, _)) = holder;
        check_holder(stem)?;
        Ok(Credentials {
            authorities: vec![self.certificate_path()],
            certificate: self.directory.join(format!("{stem}.pem")),
            key: self.directory.join(format!("{stem}.key")),
        })
    }

    /// Returns whether these files have an authority that this directory's `ca.pem` lacks, as during a change.
    pub fn lacks_authority_of(&self, files: &[PathBuf]) -> bool {
        let own = certificate::read_all(&[self.certificate_path()]);
        certificate::read_all(files).iter().any(|authority| !own.contains(authority))
    }

    /// Returns for how long the authority's own certificate is valid.
    pub fn time_left(&self) -> Duration {
        let expiry = certificate::expiry_in(&self.certificate_path());
        expiry.and_then(|expiry| expiry.duration_since(SystemTime::now()).ok()).unwrap_or_default()
    }

    /// Writes a new certificate, once it has proved that it can connect.
    fn sign(&self, files: &Credentials, names: &[String], is_node: bool, needs_new_key: bool) -> io::Result<()> {
        let mut trial = Credentials { certificate: files.certificate.with_added_extension("new"), ..files.clone() };
        if needs_new_key || !files.key.exists() {
            trial.key = files.key.with_added_extension("new");
            // An interrupted run may have left the file.
            let _ = fs::remove_file(&trial.key);
            write_new(&trial.key, &new_key().map_err(|error| at(&trial.key, error))?.serialize_pem(), 0o600)?;
        }
        let key = FileKey::read(&trial.key).map_err(|error| at(&trial.key, error))?;
        let params = holder_parameters(&files.certificate, names, is_node)?;
        let signed = params.signed_by(&key, &self.issuer).map_err(|error| at(&files.certificate, error))?;
        fs::write(&trial.certificate, signed.pem()).map_err(|error| at(&trial.certificate, error))?;
        if trial.check_trust(is_node, UnixTime::now()).is_err() {
            let _ = fs::remove_file(&trial.certificate);
            let _ = fs::remove_file(files.key.with_added_extension("new"));
            let what = "does not accept what ca.key signs; copy the two files of one authority there";
            return Err(at(&files.authorities[0], what));
        }
        Authority::remember_serials(&files.certificate, &trial.certificate)?;
        if trial.key != files.key {
            replace(&files.key, &trial.key)?;
        }
        replace(&files.certificate, &trial.certificate)
    }
}

/// Returns for how long all certificates of an identity are valid. `None` if its files cannot be read.
pub fn time_left(credentials: &Credentials) -> Option<Duration> {
    Some(certificate::first_expiry(credentials)?.duration_since(SystemTime::now()).unwrap_or_default())
}

/// Replaces a file, and keeps its content with the extension `old`.
fn replace(path: &Path, new: &Path) -> io::Result<()> {
    if path.exists() {
        let old = path.with_added_extension("old");
        fs::copy(path, &old).map_err(|error| at(&old, error))?;
    }
    fs::rename(new, path).map_err(|error| at(path, error))
}

/// Returns the domain in the names of the nodes that have a certificate in this directory.
fn domain_of_nodes(directory: &Path) -> Option<String> {
    (1..=crate::limits::NODE_ID_MAX).find_map(|id| {
        let (_, names) = certificate::subject_in(&directory.join(format!("node{id}.pem")))?;
        names.iter().find_map(|name| name.strip_prefix(&format!("node{id}."))).map(str::to_owned)
    })
}

/// Returns the content of a holder's certificate, with the names of the certificate at `path` and these names.
fn holder_parameters(path: &Path, wanted: &[String], is_node: bool) -> io::Result<CertificateParams> {
    let (common_name, mut names) = certificate::subject_in(path).unwrap_or_default();
    for name in wanted {
        if !names.contains(name) {
            names.push(name.clone());
        }
    }
    let mut params = parameters(common_name.as_ref().unwrap_or(&wanted[0]), &names)?;
    params.is_ca = IsCa::ExplicitNoCa;
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    params.extended_key_usages.extend(is_node.then_some(ExtendedKeyUsagePurpose::ServerAuth));
    Ok(params)
}

fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("Linux has a random source");
    bytes
}

/// Returns why a certificate needs a renewal.
fn flaw(files: &Credentials, names: &[String], is_node: bool) -> Option<&'static str> {
    let soon = SystemTime::now() + EXPIRY_NOTICE;
    if certificate::expiry_in(&files.certificate).is_some_and(|expiry| expiry < soon) {
        Some("it had less than 30 days left")
    } else if files.check_trust(is_node, UnixTime::now()).is_err() {
        Some("it could not connect with its key and this authority")
    } else if !names.iter().all(|name| certificate::has_name(&files.certificate, name)) {
        Some("it lacked a name")
    } else if !certificate::names_authority_key(&files.certificate) {
        Some("it did not name its authority's key, which strict clients require")
    } else {
        None
    }
}

/// Checks a name that becomes part of two file names and of a DNS name.
fn check_holder(name: &str) -> io::Result<()> {
    let is_allowed = |letter: char| letter == ' ' || letter.is_ascii_graphic() && letter != '/';
    let what = if name == "ca" {
        "belongs to the authority; choose another"
    } else if name == NODES_LABEL {
        "belongs to all nodes; choose another"
    } else if !(1..=128).contains(&name.len()) || name.starts_with('.') || !name.chars().all(is_allowed) {
        "cannot be used; give 1 to 128 ASCII letters, digits or signs, without `/` and not beginning with `.`"
    } else {
        return Ok(());
    };
    Err(io::Error::other(format!("the name {name:?} {what}")))
}

fn create_authority(cluster: &str, certificate: &Path, key: &Path) -> io::Result<()> {
    // OpenSSL finds an issuer by its name, so the two authorities of a rotation need different names. RFC 5280 allows
    // 64 characters.
    let name = format!("{NAME_PREFIX} {cluster:.32} {:08x}", u32::from_le_bytes(random_bytes()));
    let mut params = parameters(&name, &[])?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let pair = new_key().map_err(|error| at(key, error))?;
    let signed = params.self_signed(&pair).map_err(|error| at(certificate, error))?;
    write_new(key, &pair.serialize_pem(), 0o600)?;
    write_new(certificate, &signed.pem(), 0o644)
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
    // `rcgen` would derive the number from the key, and repeat it in a renewal.
    params.serial_number = Some(random_bytes::<16>().to_vec().into());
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
#[allow(clippy::unwrap_used)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::support::temp_dir;

    /// Issues a client's certificate, and returns a copy that outlasts its renewals.
    fn leak(authority: &Authority, holder: &str) -> Credentials {
        let files = authority.issue_for_client(holder).unwrap();
        let [certificate, key] = [&files.certificate, &files.key].map(|path| path.with_added_extension("leaked"));
        fs::copy(&files.certificate, &certificate).unwrap();
        fs::copy(&files.key, &key).unwrap();
        Credentials { certificate, key, ..files }
    }

    fn withdraw(authority: &Authority, holder: &str) {
        authority.withdraw(&Holder::Client(holder.to_owned())).unwrap();
    }

    fn is_withdrawn(files: &Credentials) -> bool {
        files.check().is_err_and(|error| error.0.contains("was withdrawn"))
    }

    #[test]
    fn certificate_of_the_authority_is_named_as_such() {
        let directory = temp_dir();
        let files = Authority::open(directory.path(), "books").unwrap().issue_for_client("app").unwrap();
        let certificate = files.authorities[0].clone();
        let error = Credentials { key: certificate.with_extension("key"), certificate, ..files }.check().unwrap_err();
        assert!(error.0.contains("is the certificate of an authority"), "{error}");
    }

    #[test]
    fn concurrent_withdrawals_all_count() {
        let directory = temp_dir();
        let authority = Authority::open(directory.path(), "books").unwrap();
        let holders: Vec<String> = (0..16).map(|number| format!("client{number}")).collect();
        let leaked: Vec<Credentials> = holders.iter().map(|holder| leak(&authority, holder)).collect();
        std::thread::scope(|scope| {
            for holder in &holders {
                scope.spawn(|| withdraw(&Authority::open(directory.path(), "books").unwrap(), holder));
            }
        });
        assert!(leaked.iter().all(is_withdrawn));
    }

    #[test]
    fn withdrawal_covers_deleted_certificates_and_keeps_the_list_of_another_authority() {
        let directory = temp_dir();
        let [old, new] = ["old", "new"].map(|name| Authority::open(&directory.path().join(name), "books").unwrap());
        let of_old = Credentials { authorities: vec![new.certificate_path()], ..leak(&old, "report") };
        withdraw(&old, "report");
        let both = [&new, &old].map(|authority| fs::read_to_string(authority.certificate_path()).unwrap());
        fs::write(new.certificate_path(), both.concat()).unwrap();
        let deleted = leak(&new, "report");
        fs::remove_file(directory.path().join("new/report.pem")).unwrap();
        new.issue_for_client("report").unwrap();
        withdraw(&new, "report");
        assert_eq!([is_withdrawn(&of_old), is_withdrawn(&deleted)], [true, true]);
    }

    #[test]
    fn name_of_the_nodes_is_a_dns_name_for_every_cluster() {
        for cluster in ["2027", "книги1", "日本", &"a-".repeat(40)] {
            let directory = temp_dir();
            let authority = Authority::open(directory.path(), cluster).unwrap();
            let files = authority.issue_for_node("node1", None).unwrap();
            files.load_for(Some(&authority.node_name())).unwrap();
            assert!(certificate::has_name(&files.certificate, &authority.node_name()), "{cluster}");
        }
    }

    /// Regression: a certificate of the last hours of 2026 was not valid before 2027.
    #[test]
    fn certificate_is_valid_at_once() {
        let evening = SystemTime::UNIX_EPOCH + Duration::from_secs(1_798_758_000);
        assert!(valid_years(evening).0 <= 2026);
    }
}

//! The certificates of this node and the roles of other ones, which are replaced while the node runs.

use std::collections::BTreeMap;
use std::io;
use std::net::TcpStream;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use ring::digest::{SHA256, digest};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::Timespec;
use rustls::pki_types::CertificateDer;
use tokio::sync::watch;

use super::certificate;
use super::holders::{AdmittedHolder, AdmittedHolders, HolderProof};
use super::lists::RevocationLists;
use super::passwords::Passwords;
use crate::config::{AdminAccess, Config};
use crate::link::tcp::Principal;
use crate::logging::{Level, log};
use crate::metrics::HttpsGuard;
use crate::security::{CertificateRole, EXPIRY_NOTICE, Handshake, HolderCheck, Roles, SecurityError, TlsIdentity};
use crate::types::Access;
use crate::wire::seal::{FrameKeys, Withdrawal};

/// The identity of this node and the roles of others, shared with the thread. Replaced while the node runs.
#[derive(Clone, Debug)]
pub(crate) struct SharedSecurity(Arc<SecurityState>);

#[derive(Debug)]
struct SecurityState {
    present: Mutex<Arc<Security>>,
    /// An admission reads `present` under this lock, and a reload takes the lock after it has replaced `present`. So
    /// no connection escapes both.
    holders: Mutex<AdmittedHolders>,
    /// Changes after each reload.
    reloads: watch::Sender<()>,
}

/// The rights of a new connection.
pub(crate) struct ConnectionRights {
    pub(crate) principal: Principal,
    pub(crate) access: Access,
    pub(crate) withdrawal: Withdrawal,
}

/// New files with which this node accepts its own certificate.
pub(crate) struct CheckedSecurity {
    pub(super) security: Security,
    /// The names of the nodes that have connected, and that the files exclude.
    pub(super) excluded_nodes: Vec<String>,
    /// A sentence for each effect that the operator may not expect.
    pub(crate) warnings: Vec<String>,
}

#[derive(Debug)]
pub(crate) struct Security {
    pub(crate) identity: TlsIdentity,
    pub(crate) roles: Roles,
    pub(crate) passwords: Passwords,
    /// The key `kafka.groups`.
    groups: BTreeMap<String, Vec<String>>,
    pub(crate) accepts_plain: bool,
    expiry: Option<SystemTime>,
    pub(crate) kafka: Arc<rustls::ServerConfig>,
    authorities: Vec<CertificateDer<'static>>,
    lists: RevocationLists,
    pub(super) node_name: Option<String>,
}

impl SharedSecurity {
    /// Loads the files of the configuration. Returns `None` if connections are plain.
    pub(crate) fn load(config: &Config) -> Result<Option<SharedSecurity>, SecurityError> {
        let Some(security) = Security::load(config)? else { return Ok(None) };
        if let Err(error) = certificate::check_own(&config.security) {
            log(Level::Warning, format_args!("no peer will accept this node: {error}"));
        }
        if let Err(error) = security.lists.check_names() {
            log(Level::Warning, format_args!("[security] {error}"));
        }
        let present = Mutex::new(Arc::new(security));
        let state = SecurityState { present, holders: Mutex::default(), reloads: watch::Sender::new(()) };
        Ok(Some(SharedSecurity(Arc::new(state))))
    }

    pub(crate) fn get(&self) -> Arc<Security> {
        Arc::clone(&self.0.present.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn holders(&self) -> MutexGuard<'_, AdmittedHolders> {
        self.0.holders.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Admits the holder of a verified certificate. Fails if it lacks a role, or must be a node and is none.
    pub(crate) fn admit(&self, chain: &[CertificateDer<'_>], must_be_node: bool) -> io::Result<ConnectionRights> {
        let mut holders = self.holders();
        let security = self.get();
        let (name, role) = security.role_of(chain.first(), must_be_node)?;
        // The handshake may have begun before a reload.
        if security.identity.is_withdrawn(chain) {
            return Err(io::Error::other("its certificate was withdrawn"));
        }
        let proof = HolderProof::Certificate(chain.iter().map(|it| it.clone().into_owned()).collect());
        let withdrawal = holders.admit(&name, role, proof, &security.authorities);
        Ok(ConnectionRights { principal: Principal::Certificate(name), access: role.access(), withdrawal })
    }

    /// Admits a Kafka user, if the password is correct.
    pub(crate) fn admit_user(&self, user: &str, password: &str) -> Option<(Access, Withdrawal)> {
        let mut holders = self.holders();
        let security = self.get();
        let hash = digest(&SHA256, password.as_bytes()).as_ref().to_vec();
        let role = security.role_of_user(user, &hash)?;
        Some((role.access(), holders.admit(&Arc::from(user), role, HolderProof::Password(hash), &[])))
    }

    /// Returns a receiver that wakes after each reload.
    pub(crate) fn reloads(&self) -> watch::Receiver<()> {
        self.0.reloads.subscribe()
    }

    /// Returns the time until the certificate of each recent client expires.
    pub(crate) fn times_left_of_clients(&self) -> Vec<(String, Duration)> {
        self.holders().times_left(SystemTime::now())
    }

    /// Returns the configuration of HTTPS, or `None` for HTTP. Every role may read metrics.
    pub(crate) fn https(&self, access: AdminAccess) -> Option<HttpsGuard> {
        let tls_of = match access {
            AdminAccess::Certificate => TlsIdentity::https,
            AdminAccess::Tls => TlsIdentity::open_https,
            AdminAccess::Plain => return None,
        };
        let (tls, roles) = (self.clone(), self.clone());
        Some(HttpsGuard {
            tls: Box::new(move || tls_of(&tls.get().identity)),
            is_allowed: Box::new(move |chain| roles.admit(chain, false).is_ok()),
        })
    }

    /// Loads the files again, and checks this node's own certificate and the withdrawals. Changes nothing.
    ///
    /// `security.required` changes only with a restart, which also applies it to datagrams.
    pub(crate) fn check(&self, config: &Config) -> Result<Option<CheckedSecurity>, SecurityError> {
        let Some(security) = Security::load(config)? else { return Ok(None) };
        let cut_off = |error| SecurityError(format!("would cut this node off: {error}"));
        certificate::check_own(&config.security).map_err(cut_off)?;
        let present = self.get();
        let security = Security { accepts_plain: present.accepts_plain, ..security };
        security.lists.check_names()?;
        let mut warnings = present.lists.check_successor(&security.lists)?;
        warnings.extend(certificate::check_kafka_host(config).map(|it| format!("{it}; renew it with `plimsoll cert`")));
        if security.accepts_plain && !security.lists.is_empty() {
            let advice = "remove `required = false`, and restart the node";
            warnings.push(format!("holders of withdrawn certificates can still connect in plain; {advice}"));
        }
        let is_node = |holder: &AdmittedHolder| holder.role == CertificateRole::Node;
        let stranded = self.names_in_use(|holder| {
            let accepts = |security: &Security| security.identity.accepts_client(holder.proof.chain());
            !is_node(holder) && security.keeps(holder) && !accepts(&security) && accepts(&present)
        });
        if !stranded.is_empty() {
            let names = stranded.join(", ");
            let advice = "add it again, unless they have new certificates";
            warnings.push(format!("`ca` lacks the authority with which these clients connect: {names}; {advice}"));
        }
        let excluded_nodes = self.names_in_use(|holder| is_node(holder) && !security.keeps(holder));
        Ok(Some(CheckedSecurity { security, excluded_nodes, warnings }))
    }

    /// Returns the names of the selected holders. The selection runs outside the lock, which handshakes need.
    fn names_in_use(&self, is_selected: impl Fn(&AdmittedHolder) -> bool) -> Vec<String> {
        let holders: Vec<AdmittedHolder> = self.holders().in_use(SystemTime::now()).cloned().collect();
        let mut names: Vec<String> =
            holders.iter().filter(|it| is_selected(it)).map(|it| it.name.to_string()).collect();
        names.dedup();
        names
    }

    /// Applies checked files. Ends the connections of holders that they withdraw, or give another role. Returns the
    /// names of these holders.
    pub(crate) fn install(&self, checked: CheckedSecurity) -> Vec<String> {
        *self.0.present.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(checked.security);
        let mut holders = self.holders();
        let security = self.get();
        let ended = holders.review(|holder| security.keeps(holder));
        holders.update_expiries(&security.authorities);
        self.0.reloads.send_replace(());
        ended
    }
}

impl Security {
    fn load(config: &Config) -> Result<Option<Security>, SecurityError> {
        let Some(credentials) = config.security.credentials() else { return Ok(None) };
        let identity = credentials.load()?;
        let expiry = certificate::first_expiry(&credentials);
        let (roles, passwords) = (config.security.roles(), Passwords::load(&config.kafka.users)?);
        let kafka = identity.kafka_for(Box::new(roles.clone()), config.kafka.users.is_empty());
        let authorities = certificate::read_all(&credentials.authorities);
        let lists = RevocationLists::read(&credentials);
        let node_name = config.security.node_name.clone();
        let accepts_plain = !config.security.required;
        let groups = config.kafka.groups.clone();
        let security = Security {
            identity,
            roles,
            passwords,
            groups,
            accepts_plain,
            expiry,
            kafka,
            authorities,
            lists,
            node_name,
        };
        if security.time_left() < EXPIRY_NOTICE {
            let days = security.time_left().as_secs() / 86_400;
            let advice = "renew it with `plimsoll cert`, and run `plimsoll reload`";
            log(Level::Warning, format_args!("a certificate of [security] expires in {days} days; {advice}"));
        }
        Ok(Some(security))
    }

    /// Makes a handshake over a blocking socket, within a time limit. The caller checks the role of the other end.
    pub(super) fn dial(&self, socket: &TcpStream, timeout: Duration) -> io::Result<(FrameKeys, Handshake)> {
        let deadline = Instant::now() + timeout;
        let mut handshake = self.identity.dial();
        socket.set_nonblocking(true)?;
        let keys = loop {
            if let Some(keys) = handshake.advance(socket)? {
                break keys;
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "no TLS handshake within the time allowed"));
            }
            let events = if handshake.wants_write() { PollFlags::IN | PollFlags::OUT } else { PollFlags::IN };
            let _ = poll(&mut [PollFd::new(socket, events)], Timespec::try_from(left).ok().as_ref());
        };
        socket.set_nonblocking(false)?;
        Ok((keys, handshake))
    }

    /// Returns whether the connections of a holder may continue. The removal of its authority does not end them.
    fn keeps(&self, holder: &AdmittedHolder) -> bool {
        let role = match &holder.proof {
            HolderProof::Certificate(chain) if self.identity.is_withdrawn(chain) => None,
            HolderProof::Certificate(chain) => self.role_of(chain.first(), false).ok().map(|(_, role)| role),
            HolderProof::Password(hash) => self.role_of_user(&holder.name, hash),
        };
        role == Some(&holder.role)
    }

    /// Returns whether a Kafka client has a grant for a consumer group.
    pub(crate) fn grants_group(&self, name: &str, group: &str) -> bool {
        let matches = |grant: &String| grant.strip_suffix('*').map_or(grant == group, |start| group.starts_with(start));
        self.groups.get(name).is_some_and(|grants| grants.iter().any(matches))
    }

    fn role_of_user(&self, user: &str, hash: &[u8]) -> Option<&CertificateRole> {
        let (_, role) = self.roles.of([user])?;
        self.passwords.0.get(user)?.iter().any(|known| known.as_ref() == hash).then_some(role)
    }

    /// Returns the name and the role of a certificate's holder. Fails if it lacks a role, or must be a node and is
    /// none.
    pub(crate) fn role_of(
        &self,
        certificate: Option<&CertificateDer<'_>>,
        must_be_node: bool,
    ) -> io::Result<(Arc<str>, &CertificateRole)> {
        role_in(&self.roles, certificate, must_be_node)
    }

    /// Returns for how long all certificates are valid.
    pub(crate) fn time_left(&self) -> Duration {
        self.expiry.map_or(Duration::ZERO, |expiry| expiry.duration_since(SystemTime::now()).unwrap_or_default())
    }
}

fn role_in<'a>(
    roles: &'a Roles,
    certificate: Option<&CertificateDer<'_>>,
    must_be_node: bool,
) -> io::Result<(Arc<str>, &'a CertificateRole)> {
    let names = certificate.map(certificate::names).unwrap_or_default();
    match roles.of(names.iter().map(String::as_str)) {
        Some((name, role)) if !must_be_node || *role == CertificateRole::Node => Ok((Arc::from(name), role)),
        _ => {
            let wanted = if must_be_node { "the role `node`" } else { "a role" };
            let names = names.join(" and ");
            let names = crate::types::printable(&names);
            let what = format!("its certificate is for {names}, which lacks {wanted} in security.roles");
            Err(io::Error::other(what))
        }
    }
}

impl HolderCheck for Roles {
    fn admits(&self, certificate: &CertificateDer<'_>) -> bool {
        let role = role_in(self, Some(certificate), false);
        role.inspect_err(|why| log(Level::Warning, format_args!("refused a Kafka client: {why}"))).is_ok()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::config::SecurityConfig;
    use crate::node::tls::authority::Authority;

    #[test]
    fn name_in_a_certificate_is_printed_as_text() {
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::CommonName, "app\n\u{1b}[2J");
        let certificate = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
        let said = role_in(&Roles::default(), Some(certificate.der()), false).unwrap_err().to_string();
        assert!(said.contains(r"app\n\u{1b}[2J"), "{said}");
    }

    /// Regression: a node accepted plain connections after SIGHUP, although only a restart may allow them.
    #[test]
    fn reload_does_not_allow_plain_connections() {
        let directory = crate::support::temp_dir();
        let files = Authority::open(directory.path(), "books").unwrap().issue_for_node("node1", None).unwrap();
        let (ca, certificate, key) = (files.authorities, files.certificate, files.key);
        let roles = [("node1.books".to_owned(), crate::config::RoleConfig::Node)].into();
        let sealed = SecurityConfig { ca, certificate, key, roles, required: true, ..SecurityConfig::default() };
        let mut config = Config { security: sealed, ..Config::example(1, 1) };
        let security = SharedSecurity::load(&config).unwrap().unwrap();
        config.security.required = false;
        security.install(security.check(&config).unwrap().unwrap());
        assert!(!security.get().accepts_plain);
    }
}

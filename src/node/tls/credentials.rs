//! The certificates of this node and the roles of other ones, which are replaced while the node runs.

use std::io;
use std::net::TcpStream;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::Timespec;
use rustls::pki_types::CertificateDer;

use super::certificate;
use super::passwords::Passwords;
use crate::config::{AdminAccess, Config};
use crate::link::tcp::Principal;
use crate::logging::{Level, log};
use crate::metrics::HttpsConfig;
use crate::security::{CertificateRole, EXPIRY_NOTICE, Roles, SecurityError, TlsIdentity};
use crate::types::Access;
use crate::wire::seal::FrameKeys;

/// The identity of this node and the roles of others, shared with the thread. Replaced while the node runs.
#[derive(Clone, Debug)]
pub(crate) struct SharedSecurity(Arc<Mutex<Arc<Security>>>);

#[derive(Debug)]
pub(crate) struct Security {
    pub(crate) identity: TlsIdentity,
    pub(crate) roles: Roles,
    pub(crate) passwords: Passwords,
    pub(crate) accepts_plain: bool,
    expiry: Option<SystemTime>,
}

impl SharedSecurity {
    /// Loads the files of the configuration. Returns `None` if connections are plain.
    pub(crate) fn load(config: &Config) -> Result<Option<SharedSecurity>, SecurityError> {
        let found = Security::load(config)?;
        Ok(found.map(|security| SharedSecurity(Arc::new(Mutex::new(Arc::new(security))))))
    }

    pub(crate) fn get(&self) -> Arc<Security> {
        Arc::clone(&self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns the configuration of HTTPS, or `None` for HTTP. Every role may read metrics.
    pub(crate) fn https(&self, access: AdminAccess) -> Option<HttpsConfig> {
        let tls_of = match access {
            AdminAccess::Certificate => TlsIdentity::https,
            AdminAccess::Tls => TlsIdentity::open_https,
            AdminAccess::Plain => return None,
        };
        let (tls, roles) = (self.clone(), self.clone());
        Some(HttpsConfig {
            tls: Box::new(move || tls_of(&tls.get().identity)),
            is_allowed: Box::new(move |certificate| roles.get().access(Some(certificate), false).is_ok()),
        })
    }

    /// Loads the files again. Established connections continue. After an error everything stays as it is.
    ///
    /// `security.required` changes only with a restart, which also checks the own addresses and applies to datagrams.
    pub(crate) fn reload(&self, config: &Config) -> Result<(), SecurityError> {
        if let Some(security) = Security::load(config)? {
            let security = Security { accepts_plain: self.get().accepts_plain, ..security };
            *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(security);
        }
        Ok(())
    }
}

impl Security {
    fn load(config: &Config) -> Result<Option<Security>, SecurityError> {
        let Some(credentials) = config.security.credentials() else { return Ok(None) };
        let identity = credentials.load()?;
        let expiry = certificate::first_expiry(&credentials);
        let (roles, passwords) = (config.security.roles(), Passwords::load(&config.kafka.users)?);
        let security = Security { identity, roles, passwords, accepts_plain: !config.security.required, expiry };
        if security.time_left() < EXPIRY_NOTICE {
            let days = security.time_left().as_secs() / 86_400;
            let advice = "renew it with `plimsoll cert`, and reload this node: `plimsoll node` does so on SIGHUP";
            log(Level::Warning, format_args!("a certificate of [security] expires in {days} days; {advice}"));
        }
        if let Err(error) = certificate::check_own(&credentials, &security.roles) {
            log(Level::Warning, format_args!("no peer will accept this node: {error}"));
        }
        Ok(Some(security))
    }

    /// Secures a connection with a node over a blocking socket. The time limit applies to the whole handshake.
    pub(crate) fn dial(&self, socket: &TcpStream, timeout: Duration) -> io::Result<FrameKeys> {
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
        self.access(handshake.certificate(), true)?;
        Ok(keys)
    }

    /// Returns the holder of a certificate, and the requests that it may make. Fails if it lacks a role, or must be a
    /// node and is none.
    pub(crate) fn access(
        &self,
        certificate: Option<&CertificateDer<'_>>,
        must_be_node: bool,
    ) -> io::Result<(Principal, Access)> {
        let names = certificate.map(certificate::names).unwrap_or_default();
        match self.roles.of(names.iter().map(String::as_str)) {
            Some((name, role)) if !must_be_node || *role == CertificateRole::Node => {
                Ok((Principal::Certificate(Arc::from(name)), role.access()))
            }
            _ => {
                let wanted = if must_be_node { "the role `node`" } else { "a role" };
                let names = names.join(" and ");
                let what = format!("its certificate is for {names}, which lacks {wanted} in security.roles");
                Err(io::Error::other(what))
            }
        }
    }

    /// Returns for how long all certificates are valid.
    pub(crate) fn time_left(&self) -> Duration {
        self.expiry.map_or(Duration::ZERO, |expiry| expiry.duration_since(SystemTime::now()).unwrap_or_default())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::config::SecurityConfig;
    use crate::node::tls::authority::Authority;

    /// Regression: a node at a public address accepted plain connections after SIGHUP, which no start allows.
    #[test]
    fn reload_does_not_allow_plain_connections() {
        let directory = crate::support::temp_dir();
        let files = Authority::open(directory.path(), "books").unwrap().issue_for_node("node1", None).unwrap();
        let (ca, certificate, key) = (files.authorities, files.certificate, files.key);
        let sealed = SecurityConfig { ca, certificate, key, required: true, ..SecurityConfig::default() };
        let mut config = Config { security: sealed, ..Config::example(1, 1) };
        let security = SharedSecurity::load(&config).unwrap().unwrap();
        config.security.required = false;
        security.reload(&config).unwrap();
        assert!(!security.get().accepts_plain);
    }
}

//! Tries new certificates and roles on the running peers, before a reload applies them.
//!
//! Established connections survive a reload. Files that a peer refuses would therefore seem to work until the next
//! restart.

use std::io::{self, Read as _};

use super::credentials::{CheckedSecurity, Security};
use super::dial::{PEER_TIMEOUT, connect_plain};
use crate::config::{Config, Member};
use crate::security::{CertificateRefusal, FrameSocket, SecurityError, TLS_RECORD};
use crate::types::LaneId;
use crate::wire::hello::{Greeting, Hello, HelloError};

#[derive(Debug, PartialEq, Eq)]
enum ProbeResult {
    Connected,
    /// The peer is down, or its certificate is withdrawn on purpose.
    Absent,
    /// The roles of this node do not name the peer as a node.
    LacksRole(String),
    Refused(String),
}

/// Fails if `new` would part this node from a peer with which `present` connects. A peer may lose its role as long as
/// the other peers are a majority with this node. Returns a warning for each such peer.
pub(crate) fn check_peers(
    config: &Config,
    present: &Security,
    new: &CheckedSecurity,
) -> Result<Vec<String>, SecurityError> {
    let mut connected = 1;
    let mut warnings = Vec::new();
    for member in config.members.iter().filter(|member| member.id != config.node) {
        let result = probe(config, member, &new.0);
        let connects_now = || probe(config, member, present) == ProbeResult::Connected;
        let node = member.id;
        match result {
            ProbeResult::Connected => connected += 1,
            ProbeResult::LacksRole(why) if connects_now() => {
                warnings.push(format!("node {node} can no longer connect: {why}"));
            }
            ProbeResult::Refused(why) if connects_now() => {
                return Err(SecurityError(format!(
                    "would cut this node off from node {node}: {why}. Give every node both authorities and all names \
                     first, as docs/security.md says"
                )));
            }
            _ => {}
        }
    }
    match warnings.first() {
        Some(warning) if connected <= config.members.len() / 2 => {
            Err(SecurityError(format!("would leave this node without a majority: {warning}")))
        }
        _ => Ok(warnings),
    }
}

fn probe(config: &Config, member: &Member, security: &Security) -> ProbeResult {
    greet(config, member, security).unwrap_or_else(|error| match CertificateRefusal::of(&error) {
        Some(refusal) if !refusal.is_withdrawn() => ProbeResult::Refused(refusal.to_string()),
        _ => ProbeResult::Absent,
    })
}

fn greet(config: &Config, member: &Member, security: &Security) -> io::Result<ProbeResult> {
    let socket = connect_plain(&member.client)?;
    let (keys, mut handshake) = security.dial(&socket, PEER_TIMEOUT)?;
    if let Err(error) = security.role_of(handshake.certificate(), true) {
        return Ok(ProbeResult::LacksRole(error.to_string()));
    }
    let mut socket = FrameSocket::new(socket, Some(keys));
    // After a refusal, the write may fail before the reason is read.
    let _ = socket.send(&Greeting::Hello(Hello::for_client(config.cluster_id(), LaneId(0), 0)).encode(), &[]);
    let mut bytes = vec![0; 256];
    let no_role = ProbeResult::Refused(HelloError::NoRole.to_string());
    match socket.socket.peek(&mut bytes[..1]) {
        Ok(1) if bytes[0] == TLS_RECORD => {
            let len_bytes = socket.socket.read(&mut bytes)?;
            Err(handshake.read_alert(&bytes[..len_bytes]))
        }
        Ok(1) => {
            socket.receive(&mut bytes)?;
            let has_role = Greeting::decode(&bytes) != Ok(Greeting::Reject(HelloError::NoRole));
            Ok(if has_role { ProbeResult::Connected } else { no_role })
        }
        // Earlier releases close the connection of a certificate without a role.
        Ok(_) => Ok(no_role),
        Err(error) if error.kind() == io::ErrorKind::ConnectionReset => Ok(no_role),
        Err(error) => Err(error),
    }
}

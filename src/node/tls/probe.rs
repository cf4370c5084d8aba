//! Tries new certificates, roles and addresses on the running peers, before a reload applies them.
//!
//! Established connections survive a reload. Files that a peer refuses would therefore seem to work until the next
//! restart.

use std::io::{self, Read as _};
use std::net::Shutdown;

use super::certificate;
use super::credentials::{CheckedSecurity, Security};
use super::dial::{PEER_TIMEOUT, connect_plain};
use crate::config::{Config, Member};
use crate::security::{CertificateRefusal, FrameSocket, SecurityError, TLS_RECORD};
use crate::types::{LaneId, NodeSet};
use crate::wire::hello::{Greeting, Hello, HelloError};

#[derive(Debug, PartialEq, Eq)]
enum ProbeResult {
    Connected,
    /// The peer connects, but its certificate lacks `security.node_name`. Clients inside this node require that name.
    Unnamed,
    /// The peer is down.
    Absent,
    /// The roles of this node do not name the peer as a node, or its lists withdraw the peer's certificate.
    Excluded(String),
    Refused(String),
}

/// The peers from which a reload would part this node.
#[derive(Default)]
pub(crate) struct LostPeers {
    /// A sentence for each peer that connects now, and would no longer.
    pub(crate) warnings: Vec<String>,
    /// These peers, and those that are down.
    pub(crate) absent: NodeSet,
}

/// Fails if a peer with which `present` connects would refuse `new`. Returns the peers that `new` itself excludes.
pub(crate) fn check_peers(
    config: &Config,
    present: &Security,
    new: &CheckedSecurity,
) -> Result<LostPeers, SecurityError> {
    let mut lost = LostPeers::default();
    for member in config.members.iter().filter(|member| member.id != config.node) {
        let connects_now = || matches!(probe(config, member, present), ProbeResult::Connected | ProbeResult::Unnamed);
        let node = member.node_id();
        match probe(config, member, &new.security) {
            ProbeResult::Unnamed if probe(config, member, present) == ProbeResult::Connected => {
                return Err(SecurityError(format!(
                    "requires the name {:?}, which the certificate of node {node} lacks; renew the certificates of all \
                     nodes before you set node_name",
                    new.security.node_name.as_deref().unwrap_or_default()
                )));
            }
            ProbeResult::Connected | ProbeResult::Unnamed => continue,
            ProbeResult::Absent if !new.excluded_nodes.is_empty() => {
                let names = new.excluded_nodes.join(", ");
                lost.warnings
                    .push(format!("node {node} does not answer, and the files exclude a certificate of {names}"));
            }
            ProbeResult::Excluded(why) if connects_now() => {
                lost.warnings.push(format!("node {node} can no longer connect: {why}"));
            }
            ProbeResult::Refused(why) if connects_now() => {
                return Err(SecurityError(format!(
                    "would cut this node off from node {node}: {why}. Give every node both authorities and all names \
                     first, as docs/security.md says"
                )));
            }
            _ => {}
        }
        lost.absent.insert(node);
    }
    Ok(lost)
}

fn probe(config: &Config, member: &Member, security: &Security) -> ProbeResult {
    greet(config, member, security).unwrap_or_else(|error| match CertificateRefusal::of(&error) {
        Some(refusal) if refusal.is_withdrawn() => ProbeResult::Excluded(refusal.to_string()),
        Some(refusal) => ProbeResult::Refused(refusal.to_string()),
        None => ProbeResult::Absent,
    })
}

fn greet(config: &Config, member: &Member, security: &Security) -> io::Result<ProbeResult> {
    let socket = connect_plain(&member.client)?;
    let (keys, mut handshake) = security.dial(&socket, PEER_TIMEOUT)?;
    if let Err(error) = security.role_of(handshake.certificate(), true) {
        return Ok(ProbeResult::Excluded(error.to_string()));
    }
    let required = handshake.certificate().zip(security.node_name.as_deref());
    let is_named = required.is_none_or(|(certificate, name)| certificate::is_for_host(certificate, name));
    let connected = if is_named { ProbeResult::Connected } else { ProbeResult::Unnamed };
    let mut socket = FrameSocket::new(socket, Some(keys));
    // After a refusal, the write may fail before the reason is read.
    let _ = socket.send(&Greeting::Hello(Hello::for_client(config.cluster_id(), LaneId(0), 0)).encode(), &[]);
    let mut bytes = vec![0; 256];
    let no_role = ProbeResult::Refused("its roles do not name this node's certificate as a node".to_owned());
    match socket.socket.peek(&mut bytes[..1]) {
        Ok(1) if bytes[0] == TLS_RECORD => {
            let len_bytes = socket.socket.read(&mut bytes)?;
            Err(handshake.read_alert(&bytes[..len_bytes]))
        }
        Ok(1) => {
            socket.receive(&mut bytes)?;
            let has_role = Greeting::decode(&bytes) != Ok(Greeting::Reject(HelloError::NO_ROLE));
            let is_node = has_role && !refuses_as_node(member, security).unwrap_or(false);
            Ok(if is_node { connected } else { no_role })
        }
        Ok(_) => Err(io::ErrorKind::UnexpectedEof.into()),
        // A peer refuses without reading the hello. That resets the connection, so a lost refusal is not sent again.
        Err(error) if error.kind() == io::ErrorKind::ConnectionReset => Ok(no_role),
        Err(error) => Err(error),
    }
}

/// Whether a peer's port for nodes refuses the certificate. Its port for clients accepts every role.
fn refuses_as_node(member: &Member, security: &Security) -> io::Result<bool> {
    let socket = connect_plain(&member.peer)?;
    let (keys, _) = security.dial(&socket, PEER_TIMEOUT)?;
    socket.shutdown(Shutdown::Write)?;
    let mut frame = Vec::new();
    FrameSocket::new(socket, Some(keys)).receive(&mut frame)?;
    Ok(Greeting::decode(&frame) == Ok(Greeting::Reject(HelloError::NO_ROLE)))
}

/// Returns the peers that answer only at their former addresses.
pub(crate) fn check_addresses(running: &Config, loaded: &Config) -> LostPeers {
    let mut lost = LostPeers::default();
    for member in &loaded.members {
        let Some(known) = running.members.iter().find(|known| known.id == member.id) else { continue };
        let mut changes = [(&known.peer, &member.peer), (&known.client, &member.client)].into_iter();
        let wrong = changes.find(|(old, new)| old != new && connect_plain(new).is_err() && connect_plain(old).is_ok());
        if let Some((old, new)) = wrong {
            let node = member.node_id();
            lost.warnings.push(format!("node {node} answers at {old}, not at {new}; correct the address, or move it"));
            lost.absent.insert(node);
        }
    }
    lost
}

//! The reason why a connection to a node has ended, or has not begun.

use std::io;

use crate::security::CertificateRefusal;

/// The causes that a client tells apart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum CloseCause {
    /// The node's machine has answered that nothing listens at the address.
    NodeDown,
    /// An established connection has ended.
    Lost,
    /// One end refuses the certificate of the other end.
    Certificate,
    #[default]
    Other,
}

/// A cause, and its text for people.
#[derive(Debug)]
pub(super) struct ConnectionEnd {
    pub(super) cause: CloseCause,
    pub(super) text: String,
}

impl ConnectionEnd {
    pub(super) fn of_dial(error: &io::Error) -> ConnectionEnd {
        ConnectionEnd::new(CloseCause::Other, "cannot connect", error)
    }

    pub(super) fn of_handshake(error: &io::Error) -> ConnectionEnd {
        ConnectionEnd::new(CloseCause::Other, "no sealed connection", error)
    }

    pub(super) fn of_loss(error: &io::Error) -> ConnectionEnd {
        ConnectionEnd::new(CloseCause::Lost, "connection lost", error)
    }

    fn new(cause: CloseCause, what: &str, error: &io::Error) -> ConnectionEnd {
        if let Some(refusal) = CertificateRefusal::of(error) {
            return ConnectionEnd { cause: CloseCause::Certificate, text: refusal.to_string() };
        }
        let cause = if error.kind() == io::ErrorKind::ConnectionRefused { CloseCause::NodeDown } else { cause };
        ConnectionEnd { cause, text: format!("{what}: {error}") }
    }
}

impl From<String> for ConnectionEnd {
    fn from(text: String) -> ConnectionEnd {
        ConnectionEnd { cause: CloseCause::Other, text }
    }
}

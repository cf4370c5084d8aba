//! The reason why one end of a connection refuses the certificate of the other end.

use std::{fmt, io};

use rustls::{AlertDescription, CertificateError, Error};

use super::check::explain;

/// A refused certificate. Another attempt with the same files fails in the same way.
#[derive(Debug)]
pub(crate) struct CertificateRefusal(Error);

impl CertificateRefusal {
    /// Converts the error of a handshake. Only a refusal has the kind `PermissionDenied`.
    pub(super) fn to_io(error: Error) -> io::Error {
        match error {
            Error::InvalidCertificate(_) | Error::NoCertificatesPresented | Error::AlertReceived(_) => {
                io::Error::new(io::ErrorKind::PermissionDenied, CertificateRefusal(error))
            }
            other => io::Error::new(io::ErrorKind::InvalidData, other),
        }
    }

    /// Returns the refusal that has caused an error.
    pub(crate) fn of(error: &io::Error) -> Option<&CertificateRefusal> {
        error.get_ref()?.downcast_ref()
    }

    /// Whether this end's own revocation list names the certificate of the other end.
    pub(crate) fn is_withdrawn(&self) -> bool {
        self.0 == Error::InvalidCertificate(CertificateError::Revoked)
    }
}

impl std::error::Error for CertificateRefusal {}

impl fmt::Display for CertificateRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let alert = match &self.0 {
            Error::AlertReceived(alert) => alert,
            Error::NoCertificatesPresented => return write!(f, "it has shown no certificate"),
            error => return write!(f, "its certificate {}", explain(error)),
        };
        let why = match alert {
            AlertDescription::CertificateExpired => {
                "has expired by its clock, or is not valid yet; renew it with `plimsoll cert`, or correct the clock"
            }
            AlertDescription::CertificateRevoked => "was withdrawn; get the new certificate and key",
            AlertDescription::UnknownCA | AlertDescription::DecryptError => {
                "is of an authority that it does not trust; get a certificate of its authority, or add this one to its `ca`"
            }
            AlertDescription::UnsupportedCertificate => "lacks an extended key usage; create one with `plimsoll cert`",
            other => return write!(f, "it ends the handshake with the alert {other:?}; its log says why"),
        };
        write!(f, "it rejects a certificate that {why}")
    }
}

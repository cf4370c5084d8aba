//! A TLS handshake over a non-blocking or blocking socket.

use std::io::{self, IoSlice, Read, Write};
use std::net::TcpStream;

use rustix::net::{SendAncillaryBuffer, SendFlags, sendmsg};
use rustls::pki_types::CertificateDer;

use super::CertificateRefusal;
use crate::wire::seal::{DatagramKeys, FrameKeys, SECRET_BYTES};

/// Labels of the exported secrets.
const FRAMES_LABEL: &[u8] = b"EXPORTER-plimsoll-frames";
const DATAGRAMS_LABEL: &[u8] = b"EXPORTER-plimsoll-datagrams";

/// Application protocol (ALPN) of handshakes that only agree on keys for datagrams.
pub(super) const DATAGRAMS_PROTOCOL: &[u8] = b"plimsoll-datagrams";

/// First byte of an encrypted TLS record. After a handshake, only an alert begins with it. A frame begins with `P`.
pub(crate) const TLS_RECORD: u8 = 0x17;

/// Length in bytes of a TLS record's header. Its last two bytes hold the length of the rest.
const RECORD_HEADER_BYTES: usize = 5;

/// A handshake in progress. It reads nothing that follows it on the socket.
#[derive(Debug)]
pub struct Handshake {
    tls: rustls::Connection,
    record: RecordPosition,
}

/// Position in the present TLS record.
#[derive(Debug, Default)]
struct RecordPosition {
    header: [u8; RECORD_HEADER_BYTES],
    /// Number of bytes of the header that were read.
    header_bytes: usize,
    /// Unread bytes after the header.
    unread: usize,
}

impl Handshake {
    pub(super) fn new(tls: rustls::Connection) -> Handshake {
        Handshake { tls, record: RecordPosition::default() }
    }

    /// Continues as far as the socket allows. Returns the keys when the other end is authenticated. With a non-blocking
    /// socket, `None` means that the socket must first become ready.
    ///
    /// # Errors
    /// If the connection ends, or if the other end has no certificate that an accepted authority has signed.
    pub fn advance(&mut self, socket: &TcpStream) -> io::Result<Option<FrameKeys>> {
        loop {
            while self.tls.wants_write() {
                match self.tls.write_tls(&mut QuietWriter(socket)) {
                    Ok(_) => {}
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(None),
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    Err(error) => return Err(error),
                }
            }
            if !self.tls.is_handshaking() {
                return Ok(Some(FrameKeys::new(&self.secret(FRAMES_LABEL)?, self.has_dialled())));
            }
            match self.tls.read_tls(&mut RecordReader { socket, record: &mut self.record }) {
                Ok(0) => {
                    return Err(io::Error::new(
                        io::ErrorKind::UnexpectedEof,
                        "closed during the TLS handshake, as by a node without [security]",
                    ));
                }
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(None),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            }
            if let Err(error) = self.tls.process_new_packets() {
                // The other end learns the reason.
                let _ = self.tls.write_tls(&mut QuietWriter(socket));
                return Err(CertificateRefusal::to_io(error));
            }
        }
    }

    /// Returns the error in the alert that has followed a successful handshake. A node checks a client's certificate
    /// only after the client has finished.
    pub(crate) fn read_alert(&mut self, mut bytes: &[u8]) -> io::Error {
        match self.tls.read_tls(&mut bytes).map(|_| self.tls.process_new_packets()) {
            Ok(Err(error)) => CertificateRefusal::to_io(error),
            _ => io::Error::other("it is a TLS server, but no node; check the address"),
        }
    }

    fn secret(&self, label: &[u8]) -> io::Result<[u8; SECRET_BYTES]> {
        self.tls.export_keying_material([0; SECRET_BYTES], label, None).map_err(io::Error::other)
    }

    fn has_dialled(&self) -> bool {
        matches!(self.tls, rustls::Connection::Client(_))
    }

    /// Returns keys for datagrams, if the handshake was made for them. Call it once the handshake has succeeded.
    pub fn datagram_keys(&self) -> io::Result<Option<DatagramKeys>> {
        if self.tls.alpn_protocol() != Some(DATAGRAMS_PROTOCOL) {
            return Ok(None);
        }
        Ok(Some(DatagramKeys::new(&self.secret(DATAGRAMS_LABEL)?, self.has_dialled())))
    }

    /// Returns whether the handshake waits for room to write.
    pub fn wants_write(&self) -> bool {
        self.tls.wants_write()
    }

    /// Returns the certificate of the other end, once the handshake has succeeded.
    pub fn certificate(&self) -> Option<&CertificateDer<'static>> {
        self.certificates().first()
    }

    /// Returns the certificate of the other end, and those between it and an authority.
    pub fn certificates(&self) -> &[CertificateDer<'static>] {
        self.tls.peer_certificates().unwrap_or_default()
    }
}

/// Writes without raising SIGPIPE. The standard library's `write_vectored` raises it if the other end has closed.
struct QuietWriter<'a>(&'a TcpStream);

impl Write for QuietWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        Ok(sendmsg(self.0, parts, &mut SendAncillaryBuffer::default(), SendFlags::NOSIGNAL)?)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads at most one TLS record at a time, so that the first frame stays in the socket.
struct RecordReader<'a> {
    socket: &'a TcpStream,
    record: &'a mut RecordPosition,
}

impl Read for RecordReader<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let RecordPosition { header, header_bytes, unread } = &mut *self.record;
        if *unread > 0 {
            let room = into.len().min(*unread);
            let read = (&*self.socket).read(&mut into[..room])?;
            *unread -= read;
            return Ok(read);
        }
        // An incomplete header is read, too. Left in the socket, it would keep the socket readable.
        let room = into.len().min(RECORD_HEADER_BYTES - *header_bytes);
        let read = (&*self.socket).read(&mut into[..room])?;
        header[*header_bytes..*header_bytes + read].copy_from_slice(&into[..read]);
        *header_bytes += read;
        if *header_bytes == RECORD_HEADER_BYTES {
            (*header_bytes, *unread) = (0, usize::from(u16::from_be_bytes([header[3], header[4]])));
        }
        Ok(read)
    }
}

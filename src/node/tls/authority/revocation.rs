//! Withdraws certificates. The authority's revocation list follows its certificate in `ca.pem`.
//!
//! A leaked key works with every certificate that was ever signed for it. `HOLDER.serials` therefore keeps the serial
//! numbers of a holder's earlier certificates, one a line in hexadecimal.

use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::path::Path;
use std::time::{Duration, SystemTime};

use rcgen::{CertificateRevocationListParams, KeyIdMethod, RevokedCertParams, SerialNumber};
use x509_parser::num_bigint::BigUint;
use x509_parser::prelude::{CertificateRevocationList, FromDer as _, ParsedExtension, X509Certificate};

use super::{Authority, at, valid_years};
use crate::os::durable_file;
use crate::os::text_file::read_text;
use crate::security::pem;

const BEGIN: &str = "-----BEGIN X509 CRL-----";
const END: &str = "-----END X509 CRL-----";

/// Time by which a list is dated back, because clocks differ.
const CLOCK_MARGIN: Duration = Duration::from_secs(86_400);

impl Authority {
    /// Returns whether the list names the certificate in this file.
    pub(super) fn has_withdrawn(&self, certificate: &Path) -> io::Result<bool> {
        let Some(serial) = serial_in(certificate) else { return Ok(false) };
        Ok(self.withdrawn()?.iter().any(|entry| entry.serial_number == to_serial(&serial)))
    }

    /// Adds the certificate in this file, and all earlier certificates of its holder, to the list.
    pub(super) fn add_to_list(&self, certificate: &Path) -> io::Result<()> {
        let now = SystemTime::now();
        let mut entries = self.withdrawn()?;
        for serial_number in serials_of(certificate)?.iter().map(to_serial) {
            if entries.iter().all(|entry| entry.serial_number != serial_number) {
                let revocation_time = (now - CLOCK_MARGIN).into();
                entries.push(RevokedCertParams {
                    serial_number,
                    revocation_time,
                    reason_code: None,
                    invalidity_date: None,
                });
            }
        }
        let path = self.certificate_path();
        let list = CertificateRevocationListParams {
            this_update: (now - CLOCK_MARGIN).into(),
            next_update: rcgen::date_time_ymd(valid_years(now).1, 12, 31),
            // Entries are never removed, so their count rises with each list.
            crl_number: SerialNumber::from(entries.len() as u64),
            issuing_distribution_point: None,
            revoked_certs: entries,
            key_identifier_method: key_id_in(&path).map_or(KeyIdMethod::Sha256, KeyIdMethod::PreSpecified),
        };
        let signed = list.signed_by(&self.issuer).and_then(|list| list.pem()).map_err(|error| at(&path, error))?;
        let text = format!("{}\n{signed}", without_own_lists(&path)?.trim_end());
        durable_file::replace(&path, text.as_bytes()).map_err(|error| at(&path, error))
    }

    /// Notes the serial number of a new certificate, because its file may be deleted. Also notes the serial number of
    /// the `present` certificate, which an earlier release may have signed.
    pub(super) fn remember_serials(present: &Path, new: &Path) -> io::Result<()> {
        let lines: String = [present, new].into_iter().filter_map(serial_in).map(|it| format!("{it:x}\n")).collect();
        let path = present.with_extension("serials");
        let file = OpenOptions::new().create(true).append(true).open(&path);
        let written = file.and_then(|mut file| file.write_all(lines.as_bytes()).and_then(|()| file.sync_all()));
        written.map_err(|error| at(&path, error))
    }

    fn withdrawn(&self) -> io::Result<Vec<RevokedCertParams>> {
        let path = self.certificate_path();
        let mut entries = Vec::new();
        for list in pem::read_revocation_lists(&path).map_err(|error| at(&path, error))? {
            let (_, list) = CertificateRevocationList::from_der(&list).map_err(|error| at(&path, error))?;
            if is_own(&path, &list) {
                entries.extend(list.iter_revoked_certificates().map(|entry| RevokedCertParams {
                    serial_number: to_serial(entry.serial()),
                    revocation_time: entry.revocation_date.to_datetime(),
                    reason_code: None,
                    invalidity_date: None,
                }));
            }
        }
        Ok(entries)
    }
}

/// Whether a list is from the authority at the top of this file. During a change, the file has another authority, too.
fn is_own(path: &Path, list: &CertificateRevocationList<'_>) -> bool {
    let key_id = list.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(id) => Some(id.key_identifier.as_ref()?.0.to_vec()),
        _ => None,
    });
    let Ok(chain) = pem::read_certificates(path) else { return false };
    X509Certificate::from_der(&chain[0]).is_ok_and(|(_, own)| own.subject().as_raw() == list.issuer().as_raw())
        && key_id.zip(key_id_in(path)).is_none_or(|(of_list, own)| of_list == own)
}

/// Returns the serial numbers of a certificate, and of its holder's earlier certificates.
fn serials_of(certificate: &Path) -> io::Result<Vec<BigUint>> {
    let own =
        serial_in(certificate).ok_or_else(|| at(certificate, "holds no certificate to withdraw; check the name"))?;
    let mut serials = vec![own];
    serials.extend(serial_in(&certificate.with_added_extension("old")));
    let path = certificate.with_extension("serials");
    let text = if path.exists() { read_text(&path).map_err(|error| at(&path, error))? } else { String::new() };
    for word in text.split_whitespace() {
        let serial = BigUint::parse_bytes(word.as_bytes(), 16);
        serials.push(serial.ok_or_else(|| at(&path, format!("{word:?} is no serial number; remove its line")))?);
    }
    Ok(serials)
}

fn serial_in(path: &Path) -> Option<BigUint> {
    let chain = pem::read_certificates(path).ok()?;
    Some(X509Certificate::from_der(&chain[0]).ok()?.1.serial.clone())
}

fn key_id_in(path: &Path) -> Option<Vec<u8>> {
    let chain = pem::read_certificates(path).ok()?;
    let (_, certificate) = X509Certificate::from_der(&chain[0]).ok()?;
    certificate.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
        _ => None,
    })
}

fn to_serial(number: &BigUint) -> SerialNumber {
    SerialNumber::from(number.to_bytes_be())
}

/// Returns the text of a file without the lists of its first authority.
fn without_own_lists(path: &Path) -> io::Result<String> {
    let text = read_text(path).map_err(|error| at(path, error))?;
    let lists = pem::read_revocation_lists(path).map_err(|error| at(path, error))?;
    let mut parts = text.split(BEGIN);
    let mut kept = parts.next().unwrap_or_default().to_owned();
    for (at, part) in parts.enumerate() {
        let list = lists.get(at).and_then(|list| CertificateRevocationList::from_der(list).ok());
        match part.split_once(END) {
            Some((_, after)) if list.is_some_and(|(_, list)| is_own(path, &list)) => kept += after,
            _ => kept += &format!("{BEGIN}{part}"),
        }
    }
    Ok(kept)
}

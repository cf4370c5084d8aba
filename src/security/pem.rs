//! Certificates and private keys, in PEM or DER files.

use std::path::Path;

use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};

use super::der::{CertificateFields, ListFields};
use crate::os::text_file::{read_bytes, to_plain_text};

enum Contents {
    Der(Vec<u8>),
    Pem(String),
}

/// Reads the certificates of a file, at least one.
pub(crate) fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let text = match read(path)? {
        Contents::Der(bytes) => {
            let certificate = CertificateDer::from(bytes);
            if CertificateFields::parse(&certificate).is_none() {
                return Err(format!("is in the DER format, but is no certificate; {CONVERT_BUNDLE}. {WHOLE_LIST}"));
            }
            return Ok(vec![certificate]);
        }
        Contents::Pem(text) => text,
    };
    let found: Vec<_> = CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<_, _>>().map_err(damaged)?;
    if !found.is_empty() {
        return Ok(found);
    }
    Err(if text.contains("PRIVATE KEY-----") {
        "holds a private key, and no certificate; give the certificate's file here"
    } else if text.contains("CERTIFICATE REQUEST-----") {
        "holds a request for a certificate; let an authority sign it, and give the result here"
    } else {
        "has no line `-----BEGIN CERTIFICATE-----`; give a certificate in the PEM format, as `plimsoll cert` creates"
    }
    .to_owned())
}

/// Reads the revocation lists of a file.
pub(crate) fn read_revocation_lists(path: &Path) -> Result<Vec<CertificateRevocationListDer<'static>>, String> {
    let text = match read(path)? {
        Contents::Der(bytes) => return Ok(Vec::from_iter(ListFields::parse(&bytes).is_some().then(|| bytes.into()))),
        Contents::Pem(text) => text,
    };
    CertificateRevocationListDer::pem_slice_iter(text.as_bytes()).collect::<Result<_, _>>().map_err(damaged)
}

/// Reads the first private key of a file.
pub(crate) fn read_key(path: &Path) -> Result<PrivateKeyDer<'static>, String> {
    let text = match read(path)? {
        Contents::Der(bytes) => {
            return PrivateKeyDer::try_from(bytes)
                .map_err(|_| format!("is in the DER format, but is no key without a passphrase; {CONVERT_BUNDLE}"));
        }
        Contents::Pem(text) => text,
    };
    let is_encrypted = text.contains("ENCRYPTED PRIVATE KEY-----") || text.contains("Proc-Type: 4,ENCRYPTED");
    let what = match PrivateKeyDer::from_pem_slice(text.as_bytes()) {
        Ok(key) => return Ok(key),
        Err(_) if is_encrypted => "is encrypted with a passphrase; remove that with `openssl pkey -in FILE -out NEW`",
        Err(pem::Error::NoItemsFound) if text.contains("CERTIFICATE-----") => {
            "holds a certificate, and no private key; give the key's file here"
        }
        Err(pem::Error::NoItemsFound) => {
            "has no line `-----BEGIN PRIVATE KEY-----`; give a key in the PEM format, as `plimsoll cert` creates"
        }
        Err(error) => return Err(damaged(error)),
    };
    Err(what.to_owned())
}

const CONVERT_BUNDLE: &str = "give the right file, or convert a bundle with `openssl pkcs12 -noenc -in FILE -out NEW`";
const WHOLE_LIST: &str = "A revocation list in DER must be whole, and alone in its file of `ca`";

fn read(path: &Path) -> Result<Contents, String> {
    let bytes = read_bytes(path)?;
    // A sequence of ASN.1, with the length of the whole file.
    let is_der = match bytes[..] {
        [0x30, 0x81..=0x84, ..] => true,
        [0x30, len_bytes, ref rest @ ..] => usize::from(len_bytes) == rest.len(),
        _ => false,
    };
    if is_der {
        return Ok(Contents::Der(bytes));
    }
    // Text around the sections may have any encoding. Files that were joined have a byte order mark each.
    let text = String::from_utf8_lossy(&to_plain_text(&bytes)?).replace('\u{feff}', "");
    // Stores of secrets and variables of a shell keep a file in one line, with spaces or `\n` for its line ends.
    if text.lines().any(|line| line.contains("-----BEGIN ") && line.contains("-----END "))
        && !text.lines().any(|line| line.trim_start().starts_with("-----END "))
    {
        return Err("has lost its line ends; copy the file itself, with `-----BEGIN` on a line of its own".to_owned());
    }
    // A file without a last line end was joined with another file. The parser would skip the later section.
    let is_end = |line: &str| line.trim_start().starts_with("-----END ");
    let part = |line: &str| line.trim().replacen("-----BEGIN ", "\n-----BEGIN ", is_end(line).into()) + "\n";
    Ok(Contents::Pem(text.lines().map(part).collect()))
}

fn damaged(error: pem::Error) -> String {
    let what = match error {
        pem::Error::MissingSectionEnd { .. } => "has a section without its line `-----END`",
        _ => "has a section that is damaged",
    };
    format!("{what}; copy the whole file again")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn list_after_a_file_without_a_last_line_end_is_read() {
        let directory = crate::support::temp_dir();
        let path = directory.path().join("ca.pem");
        let sections = ["CERTIFICATE", "X509 CRL"].map(|it| format!("-----BEGIN {it}-----\nAAAA\n-----END {it}-----"));
        std::fs::write(&path, sections.concat()).unwrap();
        assert_eq!([read_certificates(&path).unwrap().len(), read_revocation_lists(&path).unwrap().len()], [1, 1]);
    }
}

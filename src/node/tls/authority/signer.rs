//! [`FileKey`]: a private key of any format that a node reads, for `rcgen`.

use std::fmt;
use std::path::Path;

use rcgen::{PublicKeyData, SignatureAlgorithm, SubjectPublicKeyInfo};
use rustls::SignatureScheme;
use rustls::sign::Signer;

use crate::security::load_signing_key;

const SCHEMES: [SignatureScheme; 4] = [
    SignatureScheme::ECDSA_NISTP256_SHA256,
    SignatureScheme::ECDSA_NISTP384_SHA384,
    SignatureScheme::ED25519,
    SignatureScheme::RSA_PKCS1_SHA256,
];

/// A private key from a file. `rcgen` itself reads only PKCS#8.
pub(super) struct FileKey {
    signer: Box<dyn Signer>,
    public: SubjectPublicKeyInfo,
}

impl FileKey {
    pub(super) fn read(path: &Path) -> Result<FileKey, String> {
        let (_, key) = load_signing_key(path)?;
        let public = key.public_key().and_then(|der| SubjectPublicKeyInfo::from_der(&der).ok());
        let found = key.choose_scheme(&SCHEMES).zip(public).map(|(signer, public)| FileKey { signer, public });
        found.ok_or_else(|| "cannot sign certificates; use a key on the curve P-256".to_owned())
    }
}

impl PublicKeyData for FileKey {
    fn der_bytes(&self) -> &[u8] {
        self.public.der_bytes()
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        match self.signer.scheme() {
            SignatureScheme::ECDSA_NISTP256_SHA256 => &rcgen::PKCS_ECDSA_P256_SHA256,
            SignatureScheme::ECDSA_NISTP384_SHA384 => &rcgen::PKCS_ECDSA_P384_SHA384,
            SignatureScheme::ED25519 => &rcgen::PKCS_ED25519,
            _ => &rcgen::PKCS_RSA_SHA256,
        }
    }
}

impl rcgen::SigningKey for FileKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        self.signer.sign(message).map_err(|_| rcgen::Error::RemoteKeyError)
    }
}

impl fmt::Debug for FileKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "FileKey({:?})", self.signer.scheme())
    }
}

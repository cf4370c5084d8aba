//! The certificates that the revocation lists of `ca` name.
//!
//! `rustls` consults only the first list of an authority, and never applies a list to a trusted authority. This module
//! joins all lists instead. It checks no signature, because a list is as trusted as the authorities beside it.

use std::collections::{BTreeMap, BTreeSet};

use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use webpki::{BorrowedCertRevocationList, CertRevocationList, EndEntityCert};

type DistinguishedName = Vec<u8>;

#[derive(Debug, Default)]
pub(super) struct WithdrawnCertificates {
    /// The serial numbers that each authority has withdrawn.
    serials: BTreeMap<DistinguishedName, BTreeSet<Vec<u8>>>,
    /// The authorities of `ca` that a list has withdrawn, directly or through their own authority.
    withdrawn_authorities: BTreeSet<DistinguishedName>,
    /// The other authorities of `ca`.
    trusted_authorities: BTreeSet<DistinguishedName>,
}

impl WithdrawnCertificates {
    pub(super) fn add(&mut self, list: &CertificateRevocationListDer<'_>) -> Result<(), webpki::Error> {
        let list = BorrowedCertRevocationList::from_der(list)?;
        let serials = list.into_iter().map(|entry| Ok(entry?.serial_number.to_vec()));
        let serials = serials.collect::<Result<Vec<Vec<u8>>, webpki::Error>>()?;
        self.serials.entry(CertRevocationList::from(list).issuer().to_vec()).or_default().extend(serials);
        Ok(())
    }

    /// Removes the withdrawn authorities. Call it after the last list.
    pub(super) fn sift(&mut self, authorities: &mut Vec<CertificateDer<'static>>) {
        loop {
            self.trusted_authorities = authorities.iter().filter_map(subject).collect();
            let Some(at) = authorities.iter().position(|authority| self.contains(authority)) else { return };
            self.withdrawn_authorities.extend(subject(&authorities.remove(at)));
        }
    }

    /// Whether a list names the certificate, or an authority of `ca` above it.
    pub(super) fn contains(&self, certificate: &CertificateDer<'_>) -> bool {
        let Ok(certificate) = EndEntityCert::try_from(certificate) else { return false };
        let issuer = certificate.issuer();
        // An authority may have a sound certificate beside a withdrawn one.
        self.withdrawn_authorities.contains(issuer) && !self.trusted_authorities.contains(issuer)
            || self.serials.get(issuer).is_some_and(|serials| serials.contains(certificate.serial()))
    }
}

fn subject(certificate: &CertificateDer<'_>) -> Option<DistinguishedName> {
    Some(EndEntityCert::try_from(certificate).ok()?.subject().to_vec())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use rcgen::{CertificateParams, CertificateRevocationListParams, DnType, Issuer, KeyPair, RevokedCertParams};

    use super::*;

    struct Signer(Issuer<'static, KeyPair>, CertificateDer<'static>);

    fn issue(name: &str, serial: u64, by: Option<&Signer>) -> Signer {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.serial_number = Some(serial.into());
        let key = KeyPair::generate().unwrap();
        let signed = by.map_or_else(|| params.self_signed(&key), |by| params.signed_by(&key, &by.0)).unwrap();
        Signer(Issuer::new(params, key), signed.der().clone())
    }

    fn withdrawn(lists: &[(&Signer, u64)], authorities: &[&Signer]) -> (WithdrawnCertificates, usize) {
        let mut all = WithdrawnCertificates::default();
        for (signer, serial) in lists {
            let at = rcgen::date_time_ymd(2020, 1, 1);
            let entry = RevokedCertParams {
                serial_number: (*serial).into(),
                revocation_time: at,
                reason_code: None,
                invalidity_date: None,
            };
            let list = CertificateRevocationListParams {
                this_update: at,
                next_update: rcgen::date_time_ymd(2021, 1, 1),
                crl_number: 1.into(),
                issuing_distribution_point: None,
                revoked_certs: vec![entry],
                key_identifier_method: rcgen::KeyIdMethod::Sha256,
            };
            all.add(list.signed_by(&signer.0).unwrap().der()).unwrap();
        }
        let mut authorities = authorities.iter().map(|signer| signer.1.clone()).collect();
        all.sift(&mut authorities);
        (all, authorities.len())
    }

    #[test]
    fn every_list_of_an_authority_counts() {
        let root = issue("root", 1, None);
        let other = issue("other", 1, None);
        let (all, _) = withdrawn(&[(&root, 7), (&root, 200)], &[&root, &other]);
        let holders = [(7, &root), (200, &root), (8, &root), (7, &other)];
        let found = holders.map(|(serial, by)| all.contains(&issue("client", serial, Some(by)).1));
        assert_eq!(found, [true, true, false, false]);
    }

    #[test]
    fn withdrawn_intermediate_in_ca_takes_its_descendants_along() {
        let root = issue("root", 1, None);
        let middle = issue("middle", 2, Some(&root));
        let low = issue("low", 3, Some(&middle));
        let (all, kept) = withdrawn(&[(&root, 2)], &[&low, &middle, &root]);
        assert_eq!(kept, 1);
        assert!(all.contains(&issue("client", 4, Some(&low)).1));
        assert!(!all.contains(&issue("client", 4, Some(&root)).1));
    }
}

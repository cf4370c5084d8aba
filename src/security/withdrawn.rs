//! The certificates that the revocation lists of `ca` name.
//!
//! `rustls` consults only the first list of an authority, and never applies a list to a trusted authority. This module
//! joins all lists instead. It checks no list's signature, because a list is as trusted as the authorities beside it.

use std::collections::{BTreeMap, BTreeSet};

use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};

use super::der::{CertificateFields, ListFields};

type DistinguishedName = Vec<u8>;

/// The reason why a list cannot be used. The text continues the name of its file.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ListError {
    #[error("has a revocation list that is damaged; copy the whole file again")]
    Damaged,
    #[error("has a delta revocation list; give the authority's complete list")]
    Delta,
    #[error("has an indirect revocation list; give a list from each authority itself")]
    Indirect,
}

#[derive(Debug, Default)]
pub(super) struct WithdrawnCertificates {
    /// The serial numbers that each authority has withdrawn.
    serials: BTreeMap<DistinguishedName, BTreeSet<Vec<u8>>>,
    /// The authorities of `ca` that a list has withdrawn, directly or through their own authority.
    withdrawn_authorities: BTreeSet<DistinguishedName>,
    /// The other authorities of `ca`.
    trusted_authorities: Vec<CertificateDer<'static>>,
}

impl WithdrawnCertificates {
    pub(super) fn add(&mut self, list: &CertificateRevocationListDer<'_>) -> Result<(), ListError> {
        match ListFields::parse(list).ok_or(ListError::Damaged)? {
            ListFields { is_delta: true, .. } => Err(ListError::Delta),
            ListFields { is_indirect: true, .. } => Err(ListError::Indirect),
            ListFields { issuer, serials, .. } => {
                self.serials.entry(issuer.to_vec()).or_default().extend(serials.into_iter().map(<[u8]>::to_vec));
                Ok(())
            }
        }
    }

    /// Removes the withdrawn authorities. Call it after the last list.
    pub(super) fn sift(&mut self, authorities: &mut Vec<CertificateDer<'static>>) {
        loop {
            self.trusted_authorities.clone_from(authorities);
            let Some(at) = authorities.iter().position(|authority| self.contains(authority)) else { return };
            let withdrawn = authorities.remove(at);
            self.withdrawn_authorities.extend(CertificateFields::parse(&withdrawn).map(|it| it.subject.to_vec()));
        }
    }

    /// Whether a list names the certificate, or an authority of `ca` above it. A doubt counts as a withdrawal.
    pub(super) fn contains(&self, certificate: &CertificateDer<'_>) -> bool {
        let Some(certificate) = CertificateFields::parse(certificate) else { return !self.serials.is_empty() };
        self.withdrawn_authorities.contains(certificate.issuer) && !self.has_trusted_signer(&certificate)
            || self.serials.get(certificate.issuer).is_some_and(|serials| serials.contains(certificate.serial))
    }

    /// A sound authority may have the name of a withdrawn authority, with the same key or with a new key.
    fn has_trusted_signer(&self, certificate: &CertificateFields<'_>) -> bool {
        let CertificateFields { issuer, signed, signature, .. } = *certificate;
        let algorithms = super::provider().signature_verification_algorithms.all;
        let authorities = self.trusted_authorities.iter().filter_map(|authority| CertificateFields::parse(authority));
        authorities.filter(|authority| authority.subject == issuer).any(|authority| {
            algorithms.iter().any(|it| it.verify_signature(authority.public_key, signed, signature).is_ok())
        })
    }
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
        let mut inhibit_any_policy = rcgen::CustomExtension::from_oid_content(&[2, 5, 29, 54], vec![2, 1, 0]);
        inhibit_any_policy.set_criticality(true);
        params.custom_extensions.push(inhibit_any_policy);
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

    #[test]
    fn successor_with_the_same_name_vouches_only_for_its_own_certificates() {
        let root = issue("root", 1, None);
        let stolen = issue("middle", 2, Some(&root));
        let successor = issue("middle", 3, Some(&root));
        let low = issue("low", 4, Some(&stolen));
        let (all, kept) = withdrawn(&[(&root, 2)], &[&low, &stolen, &successor, &root]);
        assert_eq!(kept, 2);
        assert_eq!([&stolen, &successor].map(|by| all.contains(&issue("client", 5, Some(by)).1)), [true, false]);
        assert!(all.contains(&CertificateDer::from(&root.1[..100])), "a list may name it");
    }

    fn value(tag: u8, content: &[&[u8]]) -> Vec<u8> {
        let content = content.concat();
        [&[tag, 0x83], &(content.len() as u32).to_be_bytes()[1..], &content].concat()
    }

    /// Returns an unsigned list that withdraws number 7. The arguments are the last numbers of two extensions' ids.
    fn list_with(issuer: &Signer, of_list: u8, of_entry: u8) -> Vec<u8> {
        let sequence = |content: &[&[u8]]| value(0x30, content);
        // For an issuing distribution point, this content says `onlyContainsUserCerts`.
        let extension = |id| sequence(&[&sequence(&[&[6, 3, 0x55, 0x1d, id, 1, 1, 255, 4, 5, 0x30, 3, 0x81, 1, 255]])]);
        let time = value(0x17, &[b"200101000000Z"]);
        let name = sequence(&[CertificateFields::parse(&issuer.1).unwrap().subject]);
        let entries = sequence(&[&sequence(&[&[2, 2, 0, 7], &time, &extension(of_entry)])]);
        sequence(&[&sequence(&[&[2, 1, 1, 0x30, 0], &name, &time, &entries, &value(0xa0, &[&extension(of_list)])])])
    }

    #[test]
    fn list_counts_whole_or_is_refused() {
        let root = issue("root", 1, None);
        let sound = list_with(&root, 28, 21);
        let directory = crate::support::temp_dir();
        let paths = ["ca.der", "list.crl"].map(|name| directory.path().join(name));
        std::fs::write(&paths[0], &root.1).unwrap();
        std::fs::write(&paths[1], &sound).unwrap();
        let loaded = crate::security::trust::TrustedAuthorities::load(&paths).unwrap();
        assert!(loaded.withdrawn.contains(&issue("client", 7, Some(&root)).1));
        std::fs::write(&paths[0], [&root.1[..], &sound].concat()).unwrap();
        assert!(crate::security::pem::read_certificates(&paths[0]).is_err(), "the list would be ignored");
        std::fs::write(&paths[0], &root.1).unwrap();

        let refusal = |list: &[u8]| WithdrawnCertificates::default().add(&list.into()).unwrap_err();
        assert_eq!(refusal(&list_with(&root, 27, 21)), ListError::Delta);
        assert_eq!(refusal(&list_with(&root, 28, 29)), ListError::Indirect);
        assert_eq!(refusal(&sound.repeat(2)), ListError::Damaged);
        assert!((0..sound.len()).all(|end| refusal(&sound[..end]) == ListError::Damaged));
    }
}

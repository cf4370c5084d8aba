//! Compares the revocation lists before and after a reload, so that no withdrawal ends by a slip.

use std::collections::{BTreeMap, BTreeSet};

use x509_parser::num_bigint::BigUint;
use x509_parser::prelude::{CertificateRevocationList, FromDer as _, X509Certificate};

use super::authority::NAME_PREFIX;
use crate::security::{Credentials, SecurityError, pem};

type EncodedName = Vec<u8>;

/// The lists and authorities in the files of `ca`.
#[derive(Debug, Default)]
pub(super) struct RevocationLists {
    lists: BTreeMap<EncodedName, JoinedList>,
    /// The readable name of each authority.
    authorities: BTreeMap<EncodedName, String>,
}

/// All lists of one authority.
#[derive(Debug, Default)]
struct JoinedList {
    issuer: String,
    /// The number of the newest list.
    number: Option<BigUint>,
    serials: BTreeSet<Vec<u8>>,
}

impl RevocationLists {
    /// Reads files that [`Credentials::load`] has accepted.
    pub(super) fn read(credentials: &Credentials) -> RevocationLists {
        let mut all = RevocationLists::default();
        for path in &credentials.authorities {
            for authority in pem::read_certificates(path).unwrap_or_default() {
                let Ok((_, authority)) = X509Certificate::from_der(&authority) else { continue };
                all.authorities.insert(authority.subject().as_raw().to_vec(), authority.subject().to_string());
            }
            for list in pem::read_revocation_lists(path).unwrap_or_default() {
                let Ok((_, list)) = CertificateRevocationList::from_der(&list) else { continue };
                let joined = all.lists.entry(list.issuer().as_raw().to_vec()).or_default();
                joined.issuer = list.issuer().to_string();
                joined.number = joined.number.take().max(list.crl_number().cloned());
                joined.serials.extend(list.iter_revoked_certificates().map(|entry| entry.raw_serial().to_vec()));
            }
        }
        all
    }

    /// Whether no certificate is withdrawn.
    pub(super) fn is_empty(&self) -> bool {
        self.lists.values().all(|list| list.serials.is_empty())
    }

    /// Fails for a list that encodes its authority's name in another way than the authority. It would have no effect.
    pub(super) fn check_names(&self) -> Result<(), SecurityError> {
        let mut strays = self.lists.iter().filter(|(name, _)| !self.authorities.contains_key(*name));
        match strays.find(|(_, list)| self.authorities.values().any(|name| *name == list.issuer)) {
            Some((_, list)) => Err(SecurityError(format!(
                "has a revocation list without effect: it encodes the name {:?} in another way than its authority. \
                 Create the list from the authority's certificate",
                list.issuer
            ))),
            None => Ok(()),
        }
    }

    /// Fails if `later` undoes a withdrawal. Returns a warning for each list that may rightly have become shorter.
    pub(super) fn check_successor(&self, later: &RevocationLists) -> Result<Vec<String>, SecurityError> {
        let has_left =
            |name: &EncodedName| self.authorities.contains_key(name) && !later.authorities.contains_key(name);
        let mut warnings = Vec::new();
        for (name, list) in self.lists.iter().filter(|(name, _)| !has_left(name)) {
            let next = later.lists.get(name);
            let undone = next.map_or(list.serials.len(), |next| list.serials.difference(&next.serials).count());
            if undone == 0 {
                continue;
            }
            let may_be_meant = match next {
                // Other authorities leave out the certificates that have expired. Plimsoll's never does.
                Some(next) => next.number > list.number && !list.issuer.contains(NAME_PREFIX),
                // An intermediate outside `ca` may have left with its root.
                None => !later.authorities.contains_key(name) && self.authorities.keys().any(has_left),
            };
            let issuer = &list.issuer;
            if !may_be_meant {
                return Err(SecurityError(format!(
                    "would accept {undone} of the withdrawn certificates again; copy a ca.pem with all withdrawals of \
                     {issuer:?} here. If you want that, restart the node"
                )));
            }
            warnings.push(format!(
                "{undone} of the certificates of {issuer:?} are no longer withdrawn; check that they have expired, or \
                 that their authority has left `ca`"
            ));
        }
        Ok(warnings)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: &str = "CN=Plimsoll cluster books";

    fn files(authorities: &[&str], lists: &[(&str, u8, &[u8])]) -> RevocationLists {
        let joined = |&(issuer, number, serials): &(&str, u8, &[u8])| {
            let serials = serials.iter().map(|serial| vec![*serial]).collect();
            (issuer.into(), JoinedList { issuer: issuer.to_owned(), number: Some(number.into()), serials })
        };
        let authorities = authorities.iter().map(|name| ((*name).into(), (*name).to_owned())).collect();
        RevocationLists { lists: lists.iter().map(joined).collect(), authorities }
    }

    #[test]
    fn each_list_is_compared_with_its_own_successor() {
        let own = files(&[OWN], &[(OWN, 1, &[7])]);
        let company = files(&["root"], &[("middle", 5, &[7, 8])]);
        for (present, later, warnings) in [
            (&own, files(&[OWN], &[(OWN, 2, &[7, 8])]), Some(0)),
            (&own, files(&["root"], &[]), Some(0)),
            (&own, files(&[OWN], &[(OWN, 2, &[8, 9])]), None),
            (&own, files(&[OWN, "root"], &[("root", 9, &[7])]), None),
            (&company, files(&["root"], &[("middle", 6, &[8])]), Some(1)),
            (&company, files(&["root"], &[("middle", 4, &[7])]), None),
            (&company, files(&["root"], &[]), None),
            (&company, files(&[OWN], &[]), Some(1)),
        ] {
            assert_eq!(present.check_successor(&later).ok().map(|it| it.len()), warnings, "{later:?}");
        }
    }

    #[test]
    fn list_must_encode_the_name_like_its_authority() {
        let mut lists = files(&[OWN], &[("root", 1, &[7])]);
        assert!(lists.check_names().is_ok());
        lists.authorities.insert(b"another encoding".to_vec(), "root".to_owned());
        assert!(lists.check_names().is_err());
    }
}

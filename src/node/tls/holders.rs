//! The certificates and passwords with which others have connected. A reload ends the connections of a holder that is
//! withdrawn, or whose role has changed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::pki_types::CertificateDer;

use super::certificate;
use crate::logging::{Level, log};
use crate::security::{CertificateRole, EXPIRY_NOTICE};
use crate::wire::seal::Withdrawal;

/// Time for which a holder without a connection still counts. A scheduled job may connect only once a day.
const REMEMBERED_FOR: Duration = Duration::from_secs(25 * 3600);

/// The evidence with which a holder has connected.
#[derive(Clone, Debug)]
pub(super) enum HolderProof {
    /// A certificate with its intermediates.
    Certificate(Vec<CertificateDer<'static>>),
    /// The hash of a Kafka user's password.
    Password(Vec<u8>),
}

#[derive(Clone, Debug)]
pub(super) struct AdmittedHolder {
    pub(super) name: Arc<str>,
    pub(super) role: CertificateRole,
    pub(super) proof: HolderProof,
    /// Each of the holder's connections has a clone.
    withdrawal: Withdrawal,
    expiry: Option<SystemTime>,
    first_seen_at: SystemTime,
    seen_at: SystemTime,
    has_warned: bool,
}

/// The holders of each name. A name has several while its certificate is being replaced.
#[derive(Debug, Default)]
pub(super) struct AdmittedHolders(BTreeMap<Arc<str>, Vec<AdmittedHolder>>);

impl HolderProof {
    fn id(&self) -> &[u8] {
        match self {
            HolderProof::Certificate(chain) => chain.first().map_or(&[], |own| own),
            HolderProof::Password(hash) => hash,
        }
    }

    pub(super) fn chain(&self) -> &[CertificateDer<'static>] {
        if let HolderProof::Certificate(chain) = self { chain } else { &[] }
    }
}

impl AdmittedHolders {
    /// Notes a new connection, and warns once of a certificate that expires soon. Returns the signal that ends it.
    pub(super) fn admit(
        &mut self,
        name: &Arc<str>,
        role: &CertificateRole,
        proof: HolderProof,
        authorities: &[CertificateDer<'_>],
    ) -> Withdrawal {
        let now = SystemTime::now();
        let holders = self.0.entry(Arc::clone(name)).or_default();
        holders.retain(|holder| holder.withdrawal.is_shared() || now < holder.seen_at + REMEMBERED_FOR);
        let at = holders.iter().position(|holder| holder.proof.id() == proof.id()).unwrap_or_else(|| {
            holders.push(AdmittedHolder {
                name: Arc::clone(name),
                role: role.clone(),
                proof: proof.clone(),
                withdrawal: Withdrawal::default(),
                expiry: certificate::chain_expiry(proof.chain(), authorities),
                first_seen_at: now,
                seen_at: now,
                has_warned: false,
            });
            holders.len() - 1
        });
        let holder = &mut holders[at];
        holder.seen_at = now;
        // A holder may omit its intermediates if `ca` has them.
        if proof.chain().len() >= holder.proof.chain().len() && proof.chain() != holder.proof.chain() {
            holder.expiry = certificate::chain_expiry(proof.chain(), authorities);
            holder.proof = proof;
        }
        let left = holder.time_left(now).filter(|left| *left < EXPIRY_NOTICE);
        if let Some(left) = left.filter(|_| !std::mem::replace(&mut holder.has_warned, true)) {
            let days = left.as_secs() / 86_400;
            let advice = "renew it with `plimsoll cert`, and copy it to its holder";
            log(
                Level::Warning,
                format_args!("{name} connects with a certificate that expires in {days} days; {advice}"),
            );
        }
        holder.withdrawal.clone()
    }

    /// Ends the connections of the holders that are no longer valid. Returns the names that had a connection.
    pub(super) fn review(&mut self, is_valid: impl Fn(&AdmittedHolder) -> bool) -> Vec<String> {
        let mut ended = Vec::new();
        for holder in self.0.values_mut().flat_map(|holders| holders.extract_if(.., |holder| !is_valid(holder))) {
            holder.withdrawal.declare();
            ended.extend(holder.withdrawal.is_shared().then(|| holder.name.to_string()));
        }
        self.0.retain(|_, holders| !holders.is_empty());
        ended.dedup();
        ended
    }

    /// Finds the expiries again, after a reload has replaced the authorities.
    pub(super) fn update_expiries(&mut self, authorities: &[CertificateDer<'_>]) {
        for holder in self.0.values_mut().flatten() {
            holder.expiry = certificate::chain_expiry(holder.proof.chain(), authorities);
        }
    }

    /// Returns the holders that are connected, or have recently connected and were not replaced. A certificate that
    /// connects after its successor has appeared is still in use, on another host.
    pub(super) fn in_use(&self, now: SystemTime) -> impl Iterator<Item = &AdmittedHolder> {
        self.0.values().flat_map(move |holders| {
            let replaced_at = holders.last().map(|newest| newest.first_seen_at);
            let is_recent = move |at: SystemTime| Some(at) >= replaced_at && now < at + REMEMBERED_FOR;
            holders.iter().filter(move |holder| holder.withdrawal.is_shared() || is_recent(holder.seen_at))
        })
    }

    /// Returns the time until the first certificate of each client expires. Nodes report their own certificates.
    pub(super) fn times_left(&self, now: SystemTime) -> Vec<(String, Duration)> {
        let clients = self.in_use(now).filter(|holder| holder.role != CertificateRole::Node);
        let mut times: Vec<_> = clients.filter_map(|it| Some((it.name.to_string(), it.time_left(now)?))).collect();
        times.sort();
        times.dedup_by(|later, first| later.0 == first.0);
        times
    }
}

impl AdmittedHolder {
    fn time_left(&self, now: SystemTime) -> Option<Duration> {
        self.expiry.map(|expiry| expiry.duration_since(now).unwrap_or_default())
    }
}

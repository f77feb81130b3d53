//! The client certificates that a node has seen, and those that operators have revoked. All listeners
//! for clients share one registry. Only certificates of a trusted authority get in, so a stranger
//! can't fill it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use arc_swap::ArcSwap;
use leasehold_types::client_certificate::{CertificateId, SeenCertificate};
use leasehold_types::names::ShortText;
use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::expiry::{CaExpiries, expiry_of, unix_now_s, unix_s};
use super::fingerprint::certificate_id;
use crate::{CertificateHolder, Identity, Pseudonyms, Role};

/// Clones share the state.
#[derive(Clone, Debug, Default)]
pub struct ClientRegistry {
    seen: Arc<Mutex<BTreeMap<CertificateId, RegistryEntry>>>,
    revoked: Arc<ArcSwap<BTreeSet<CertificateId>>>,
    pseudonyms: Option<Pseudonyms>,
}

#[derive(Debug)]
struct RegistryEntry {
    certificate: SeenCertificate,
    /// Each open connection has a clone.
    connection_token: Arc<()>,
}

/// Counts as an open connection with a certificate, until it is dropped.
#[derive(Debug)]
pub(crate) struct CertificateUse {
    registry: ClientRegistry,
    id: CertificateId,
    _connection_token: Arc<()>,
}

/// With the longest names, the list still fits into a gRPC message of 4 MiB.
const CERTIFICATES_MAX: usize = 5_000;
/// A weekly job still uses its certificate. An expired one is forgotten after the same time.
const IN_USE_S: u64 = 7 * 86_400;
/// A rejected SDK tries again within this time.
const RETRY_S: u64 = 15;

impl ClientRegistry {
    /// With `pseudonyms`, the registry never has the real name of an engine.
    #[must_use]
    pub fn new(pseudonyms: Option<Pseudonyms>) -> Self {
        Self { pseudonyms, ..Self::default() }
    }

    /// Rejects these certificates from now on. Their open connections close at their next check.
    pub fn revoke(&self, ids: &BTreeSet<CertificateId>) {
        self.revoked.rcu(|revoked| &**revoked | ids);
    }

    #[must_use]
    pub fn revoked(&self) -> Arc<BTreeSet<CertificateId>> {
        self.revoked.load_full()
    }

    pub(crate) fn is_revoked(&self, der: &[u8]) -> bool {
        certificate_id(der).is_some_and(|id| self.revoked.load().contains(&id))
    }

    #[must_use]
    pub fn list(&self) -> Vec<SeenCertificate> {
        self.list_at(unix_now_s())
    }

    /// Adds what an earlier process has seen. Call this before a listener accepts clients.
    pub fn restore(&self, stored: Vec<SeenCertificate>) {
        for certificate in stored {
            self.insert(certificate);
        }
    }

    /// Records a chain of a trusted authority. `None` if it is not that of an engine or a person.
    pub(crate) fn begin_use(
        &self,
        chain: &[CertificateDer<'_>],
        cas: &CaExpiries,
    ) -> Option<CertificateUse> {
        let certificate = self.describe(chain, cas)?;
        let id = certificate.id;
        Some(CertificateUse {
            registry: self.clone(),
            id,
            _connection_token: self.insert(certificate),
        })
    }

    fn describe(&self, chain: &[CertificateDer<'_>], cas: &CaExpiries) -> Option<SeenCertificate> {
        let der = chain.first()?;
        let (_, parsed) = X509Certificate::from_der(der).ok()?;
        let identity = Identity::from_certificate(der).ok().filter(Identity::is_client)?;
        let mut name = CertificateHolder::of_accepted(der).name;
        if let Some(pseudonyms) = &self.pseudonyms
            && identity.has_any_role(&[Role::Engine])
        {
            name = pseudonyms.of_name(&name);
        }
        let roles: Vec<&str> = identity.roles.iter().map(|role| role.as_str()).collect();
        let expiries = cas.of_chain(chain).into_iter().chain([expiry_of(&parsed)]);
        Some(SeenCertificate {
            id: certificate_id(der)?,
            name: ShortText::from_text_lossy(&name),
            roles: ShortText::from_text_lossy(&roles.join(",")),
            issuer: ShortText::from_text_lossy(&parsed.issuer().to_string()),
            begins_s: unix_s(parsed.validity().not_before),
            expiry: expiries.min_by_key(|expiry| expiry.ends_s)?,
            last_use_s: unix_now_s(),
            rejected_from_s: None,
            connections: 0,
            is_in_use: true,
            is_revoked: false,
        })
    }

    fn insert(&self, certificate: SeenCertificate) -> Arc<()> {
        let mut seen = self.seen();
        if let Some(entry) = seen.get_mut(&certificate.id) {
            let SeenCertificate { rejected_from_s, .. } = entry.certificate;
            entry.certificate = SeenCertificate { rejected_from_s, ..certificate };
            return Arc::clone(&entry.connection_token);
        }
        if seen.len() >= CERTIFICATES_MAX
            && let Some((&id, _)) = seen.iter().min_by_key(|(_, entry)| entry.worth_keeping())
        {
            seen.remove(&id);
        }
        let token = Arc::new(());
        seen.insert(
            certificate.id,
            RegistryEntry { certificate, connection_token: Arc::clone(&token) },
        );
        token
    }

    fn list_at(&self, now_s: u64) -> Vec<SeenCertificate> {
        let revoked = self.revoked();
        let mut list = Vec::new();
        for entry in self.seen().values() {
            let mut certificate = entry.certificate.clone();
            certificate.connections = entry.connections();
            certificate.is_revoked = revoked.contains(&certificate.id);
            if certificate.connections > 0 {
                certificate.last_use_s = now_s;
            }
            if now_s.saturating_sub(certificate.last_use_s.max(certificate.expiry.ends_s))
                <= IN_USE_S
            {
                list.push(certificate);
            }
        }
        mark_those_in_use(&mut list, now_s);
        list
    }

    fn seen(&self) -> MutexGuard<'_, BTreeMap<CertificateId, RegistryEntry>> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A certificate is replaced once a newer one of its holder was used after it. While a fleet is half
/// renewed, the old one stays in use, because engines are connected with it or keep trying.
fn mark_those_in_use(list: &mut [SeenCertificate], now_s: u64) {
    list.sort_by_cached_key(|seen| {
        (seen.name.to_string(), seen.roles.to_string(), seen.begins_s, seen.last_use_s)
    });
    for of_holder in list.chunk_by_mut(|one, next| one.name == next.name && one.roles == next.roles)
    {
        let mut newer_use_s = 0;
        for seen in of_holder.iter_mut().rev() {
            let idle_s = now_s.saturating_sub(seen.last_use_s);
            let keeps_trying = seen.rejected_from_s.is_some() && idle_s < RETRY_S;
            let is_replaced = newer_use_s >= seen.last_use_s;
            seen.is_in_use =
                seen.connections > 0 || keeps_trying || (idle_s < IN_USE_S && !is_replaced);
            newer_use_s = newer_use_s.max(seen.last_use_s);
        }
    }
}

impl RegistryEntry {
    fn connections(&self) -> u64 {
        Arc::strong_count(&self.connection_token) as u64 - 1
    }

    fn worth_keeping(&self) -> impl Ord + use<> {
        (self.connections() > 0, self.certificate.needs_renewal(), self.certificate.last_use_s)
    }
}

impl CertificateUse {
    pub(crate) fn is_revoked(&self) -> bool {
        self.registry.revoked.load().contains(&self.id)
    }
}

impl Drop for CertificateUse {
    fn drop(&mut self) {
        let now_s = unix_now_s();
        if let Some(RegistryEntry { certificate, .. }) = self.registry.seen().get_mut(&self.id) {
            let is_rejected = certificate.expiry.ends_s <= now_s || self.is_revoked();
            certificate.rejected_from_s =
                is_rejected.then(|| certificate.rejected_from_s.unwrap_or(now_s));
            certificate.last_use_s = now_s;
        }
    }
}

#[cfg(test)]
mod tests {
    use leasehold_types::certificate::CertificateExpiry;

    use super::*;

    /// Valid for 1,000 s, with a warning in the last 250.
    fn seen(begins_s: u64, last_use_s: u64) -> SeenCertificate {
        SeenCertificate {
            id: CertificateId(begins_s),
            name: ShortText::from_text_lossy("ivr"),
            roles: ShortText::from_text_lossy("engine"),
            issuer: ShortText::default(),
            begins_s,
            expiry: CertificateExpiry::from_validity(begins_s, begins_s + 1_000),
            last_use_s,
            rejected_from_s: (last_use_s >= begins_s + 1_000).then_some(begins_s + 1_000),
            connections: 0,
            is_in_use: true,
            is_revoked: false,
        }
    }

    #[test]
    fn a_certificate_needs_attention_until_its_successor_has_taken_over() {
        for (case, last_use_s, successor_use_s, now_s, needs_renewal, locks_out) in [
            ("given up early", 500, None, 900, false, false),
            ("used near its end", 800, None, 900, true, false),
            ("replaced", 800, Some(850), 900, false, false),
            ("used again after its successor", 860, Some(850), 900, true, false),
            ("expired between two jobs", 800, None, 2_000, true, false),
            ("expired under a fleet", 1_000, None, 2_000, true, true),
            ("half of the fleet keeps trying", 1_095, Some(1_100), 1_100, true, true),
            ("renewed late", 1_050, Some(1_100), 1_100, false, false),
        ] {
            let registry = ClientRegistry::default();
            registry.restore(vec![seen(0, last_use_s)]);
            registry.restore(successor_use_s.map(|at_s| seen(700, at_s)).into_iter().collect());
            let old = &registry.list_at(now_s)[0];
            assert_eq!(
                (old.needs_renewal(), old.locks_out(now_s)),
                (needs_renewal, locks_out),
                "{case}"
            );
        }
    }

    #[test]
    fn a_full_registry_forgets_the_idle_certificate_that_was_used_first() {
        let registry = ClientRegistry::default();
        let _connection = registry.insert(seen(0, 0));
        registry.restore((1..=CERTIFICATES_MAX as u64).map(|at_s| seen(at_s, at_s)).collect());
        let list = registry.list_at(10_000);
        assert_eq!((list.len(), list[0].id.0, list[1].id.0), (CERTIFICATES_MAX, 0, 2));
    }
}

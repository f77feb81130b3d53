//! A registry of named readiness checks, which decide whether engines (the programs that check out
//! licenses) should be sent to this node.
//!
//! The monitor and the liveness watchdog set the checks. `/readyz`, `/livez` and the gRPC health
//! service read them, and each ignores different ones:
//!
//! | method | checks that it ignores |
//! |---|---|
//! | [`Readiness::can_grant_new`] | none |
//! | [`Readiness::is_ready`] | [`NEW_CHECKOUTS_CHECK`] |
//! | [`Readiness::can_serve`] | [`NEW_CHECKOUTS_CHECK`], [`SITE_OPEN_CHECK`] |

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;

use leasehold_transport::ConnectionShedding;
use tokio::sync::watch;

/// Fails while operators have drained the node's site (its data center), so that it grants nothing
/// new. New engines should go elsewhere, but the node itself is healthy: engines still renew their
/// existing checkouts here.
pub const SITE_OPEN_CHECK: &str = "site_open";
/// Fails while the cluster denies every new checkout. The node stays ready, because no other node
/// is better, and engines still renew here.
pub const NEW_CHECKOUTS_CHECK: &str = "new_checkouts";
/// Fails while a loop that is needed to grant licenses hangs. Only this check fails `/livez`.
pub const RESPONSIVE_CHECK: &str = "responsive";

/// Named checks; cheap to clone. Ready means that all pass, except [`NEW_CHECKOUTS_CHECK`].
#[derive(Clone, Debug)]
pub struct Readiness {
    checks: Arc<watch::Sender<ReadinessChecks>>,
    /// For the engines' listener.
    pub shedding: ConnectionShedding,
}

/// The latest result of one check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadinessCheck {
    pub ok: bool,
    /// A text for operators: what is fine, or what is missing.
    pub detail: String,
}

type ReadinessChecks = BTreeMap<&'static str, ReadinessCheck>;

impl Readiness {
    /// Registers the named checks. Each one fails until it is first set.
    #[must_use]
    pub fn requiring(names: &[&'static str]) -> Self {
        let unchecked = || ReadinessCheck { ok: false, detail: "not checked yet".to_owned() };
        let checks = names.iter().map(|name| (*name, unchecked())).collect();
        Self {
            checks: Arc::new(watch::Sender::new(checks)),
            shedding: ConnectionShedding::default(),
        }
    }

    /// Records the result of the check `name`.
    pub fn set(&self, name: &'static str, ok: bool, detail: impl Into<String>) {
        let check = ReadinessCheck { ok, detail: detail.into() };
        self.checks.send_if_modified(|checks| {
            let has_changed = checks.get(name) != Some(&check);
            checks.insert(name, check);
            has_changed
        });
        metrics::gauge!("leasehold_ready").set(f64::from(u8::from(self.can_serve())));
    }

    #[must_use]
    pub fn is_ready(&self) -> bool {
        is_ready(&self.checks.borrow())
    }

    /// Whether the node grants new checkouts.
    #[must_use]
    pub fn can_grant_new(&self) -> bool {
        all_pass(&self.checks.borrow(), &[])
    }

    /// What hangs, if the check [`RESPONSIVE_CHECK`] fails.
    #[must_use]
    pub fn hang_detail(&self) -> Option<String> {
        let checks = self.checks.borrow();
        checks.get(RESPONSIVE_CHECK).filter(|check| !check.ok).map(|check| check.detail.clone())
    }

    /// Whether the node can serve engines. Unlike readiness, this does not depend on
    /// [`SITE_OPEN_CHECK`].
    #[must_use]
    pub fn can_serve(&self) -> bool {
        all_pass(&self.checks.borrow(), &[SITE_OPEN_CHECK, NEW_CHECKOUTS_CHECK])
    }

    /// Completes when the node is ready.
    pub async fn wait_until_ready(&self) {
        let mut changes = self.checks.subscribe();
        // `self` holds the sender, so the channel stays open during the wait.
        let _ = changes.wait_for(is_ready).await;
    }

    /// A receiver that is notified when the result of a check changes.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<BTreeMap<&'static str, ReadinessCheck>> {
        self.checks.subscribe()
    }

    /// Whether the node is ready, and a page with the failed checks or, if verbose, all checks.
    pub(crate) fn report(&self, is_verbose: bool) -> (bool, String) {
        let checks = self.checks.borrow();
        let is_ready = is_ready(&checks);
        let mut page = String::new();
        // Without `?verbose`, a ready node lists nothing, even if a check that it ignores fails.
        let is_listed = |check: &ReadinessCheck| is_verbose || (!is_ready && !check.ok);
        for (name, check) in checks.iter().filter(|(_, check)| is_listed(check)) {
            let sign = if check.ok { '+' } else { '-' };
            // Writing to a string does not fail.
            let _ = writeln!(page, "[{sign}] {name}: {}", check.detail);
        }
        page.push_str(if is_ready { "ok\n" } else { "not ready\n" });
        (is_ready, page)
    }
}

fn is_ready(checks: &ReadinessChecks) -> bool {
    all_pass(checks, &[NEW_CHECKOUTS_CHECK])
}

fn all_pass(checks: &ReadinessChecks, ignored: &[&str]) -> bool {
    checks.iter().all(|(name, check)| check.ok || ignored.contains(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn ready_means_that_every_required_check_has_passed() {
        let readiness = Readiness::requiring(&["leader", "storage"]);
        readiness.set("storage", true, "open");
        assert_eq!(
            readiness.report(false),
            (false, "[-] leader: not checked yet\nnot ready\n".to_owned())
        );
        let (waiting, ()) = tokio::join!(readiness.wait_until_ready(), async {
            readiness.set("leader", true, "node 2")
        });
        assert_eq!(waiting, ());
        assert_eq!(readiness.report(false), (true, "ok\n".to_owned()));
        let verbose = "[+] leader: node 2\n[+] storage: open\nok\n";
        assert_eq!(readiness.report(true), (true, verbose.to_owned()));
        readiness.set(SITE_OPEN_CHECK, false, "drained");
        assert!(!readiness.is_ready() && readiness.can_serve());
        readiness.set("leader", false, "none");
        assert!(!readiness.can_serve());
    }

    #[test]
    fn an_unchanged_result_of_a_check_notifies_no_observer() {
        let readiness = Readiness::requiring(&["storage"]);
        let mut changes = readiness.subscribe();
        readiness.set("storage", true, "open");
        assert!(changes.has_changed().unwrap());
        changes.mark_unchanged();
        readiness.set("storage", true, "open");
        assert!(!changes.has_changed().unwrap());
    }
}

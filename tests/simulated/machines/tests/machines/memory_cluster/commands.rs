//! The commands, keys and license sets with which a simulated cluster begins.

use leasehold_grantor::receipt::ReceiptKey;
use leasehold_ledger::Level;
use leasehold_ledger::command::{BootstrapConfig, Command};
use leasehold_ledger::id::{ClusterId, NodeId, NodeName};
use leasehold_ledger::testing::fixture;
use leasehold_ledger::time::Timings;
use leasehold_types::entitlement::{Entitlement, FeatureLine, LicenseSet, SetKind, SigningKey};

pub(crate) const CLUSTER: ClusterId = ClusterId([0x5a; 16]);
/// The first key that authenticates receipts.
pub(crate) const FIRST_RECEIPT_KEY: [u8; 32] = [9; 32];

pub(crate) fn bootstrap_command(key: &SigningKey, timings: Timings, level: Level) -> Command {
    Command::Bootstrap(BootstrapConfig {
        cluster: CLUSTER,
        timings,
        receipt_key: FIRST_RECEIPT_KEY,
        trusted_keys: vec![key.verifying_key().to_bytes()],
        level,
        contact_day_ms: leasehold_ledger::cloud::DAY_MS,
    })
}

pub(crate) fn install_command(key: &SigningKey, serial: u64, sets: Vec<LicenseSet>) -> Command {
    let entitlement = new_entitlement(serial, sets);
    Command::InstallEntitlement {
        envelope: entitlement.sign(key),
        parser: entitlement.required_parser(),
    }
}

pub(crate) fn new_entitlement(serial: u64, sets: Vec<LicenseSet>) -> Entitlement {
    let customer = "Simulated Bank".to_owned();
    Entitlement { cluster: CLUSTER, customer, ..fixture::entitlement(serial, sets) }
}

/// A production set without a home.
pub(crate) fn production_set(name: &str, features: Vec<FeatureLine>) -> LicenseSet {
    LicenseSet {
        name: parse(name),
        kind: SetKind::Production,
        home: None,
        covers: Vec::new(),
        starts: parse("2026-01-01"),
        contract_end: parse("2028-12-31"),
        maintenance_until: parse("2027-06-30"),
        autonomy_s: None,
        features,
    }
}

/// Parses a constant of a test.
pub(crate) fn parse<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> T {
    text.parse().expect("a constant of a test is well-formed")
}

pub(crate) fn node_name(node: NodeId) -> NodeName {
    format!("node-{node}").parse().expect("a name of plain letters")
}

pub(crate) fn first_receipt_key() -> ReceiptKey {
    ReceiptKey::new(CLUSTER, &FIRST_RECEIPT_KEY)
}

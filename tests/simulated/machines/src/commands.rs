//! The keys and license sets of a simulated cluster, and the commands of its operators.

use leasehold_grantor::receipt::{ReceiptKey, ReceiptKeyring};
use leasehold_ledger::command::{Announcement, BootstrapConfig, Command};
use leasehold_ledger::id::{ClusterId, NodeId, NodeName, SiteName};
use leasehold_ledger::policy::{Policy, TenantRules};
use leasehold_ledger::testing::fixture;
use leasehold_ledger::time::{Moment, Timings};
use leasehold_ledger::{
    HomeSetting, Ledger, Level, Placement, TenantCommand, UNLIMITED_AUTONOMY_MS,
};
use leasehold_types::entitlement::{Entitlement, FeatureLine, LicenseSet, SigningKey};

use crate::NodeRole;

const CLUSTER: ClusterId = ClusterId([0x5a; 16]);
/// The first key that authenticates receipts.
const FIRST_RECEIPT_KEY: [u8; 32] = [9; 32];

pub fn vendor_key() -> SigningKey {
    SigningKey::from_bytes(&[7; 32])
}

pub fn bootstrap_command(timings: Timings, level: Level) -> Command {
    Command::Bootstrap(BootstrapConfig {
        cluster: CLUSTER,
        timings,
        receipt_key: FIRST_RECEIPT_KEY,
        trusted_keys: vec![vendor_key().verifying_key().to_bytes()],
        level,
        contact_day_ms: leasehold_ledger::cloud::DAY_MS,
    })
}

pub fn install_command(serial: u64, sets: Vec<LicenseSet>) -> Command {
    let entitlement = new_entitlement(serial, sets);
    Command::InstallEntitlement {
        envelope: entitlement.sign(&vendor_key()),
        parser: entitlement.required_parser(),
    }
}

pub fn new_entitlement(serial: u64, sets: Vec<LicenseSet>) -> Entitlement {
    let customer = "Simulated Bank".to_owned();
    Entitlement { cluster: CLUSTER, customer, ..fixture::entitlement(serial, sets) }
}

/// A production set without a home, with these units of each feature.
pub fn production_set(
    name: &str,
    features: impl IntoIterator<Item = (impl ToString, u64)>,
) -> LicenseSet {
    let lines = features.into_iter();
    let lines =
        lines.map(|(feature, units)| FeatureLine { feature: parse(&feature.to_string()), units });
    let contract_end = parse("2028-12-31");
    LicenseSet { features: lines.collect(), contract_end, ..fixture::production_set(name, &[]) }
}

/// As many production sets as these features need. Their names are `prefix` and a number.
pub fn production_sets(prefix: &str, features: &[(impl ToString + Clone, u64)]) -> Vec<LicenseSet> {
    let chunks = features.chunks(250).enumerate();
    chunks
        .map(|(number, lines)| production_set(&format!("{prefix}-{number}"), lines.to_vec()))
        .collect()
}

/// Admits a node. The ledger knows a witness by its announcement, and needs none of other nodes.
pub fn admission_commands(
    node: NodeId,
    name: NodeName,
    site: &SiteName,
    role: NodeRole,
) -> Vec<Command> {
    let admit = Command::Admit { node, site: site.clone(), name };
    let announce = Command::Announce { node, announcement: announcement(role) };
    if role == NodeRole::Witness { vec![admit, announce] } else { vec![admit] }
}

/// What a node of this build says about itself.
pub fn announcement(role: NodeRole) -> Announcement {
    let grants_licenses = role == NodeRole::Granting;
    Announcement { engine_address: None, grants_licenses, ..fixture::announcement("0.1.0") }
}

/// The commands with which an operator removes `node`, and the cluster makes a new receipt key.
pub fn removal_commands(node: NodeId) -> [Command; 2] {
    [Command::Remove { node }, Command::RotateReceiptKey { secret: secret_after_removal(node) }]
}

pub fn place_command(ledger: &Ledger, set: &str, placement: Placement) -> Command {
    let set = parse(set);
    Command::Place { after: ledger.placement_number(&set), set, placement }
}

/// The placement of a set in two data centers.
pub fn unlimited_at(home: &str) -> Placement {
    let home = Some(HomeSetting::At(parse(home)));
    Placement { home, autonomy_ms: Some(UNLIMITED_AUTONOMY_MS), ..Placement::default() }
}

/// The command that ends the drain of a site. `None` if the site is not drained.
pub fn resume_command(ledger: &Ledger, site: &SiteName) -> Option<Command> {
    let (_, health) = ledger.sites().find(|(name, _)| *name == site)?;
    let drain = health.drain.as_ref()?.operator_override.number;
    Some(Command::ResumeSite { site: site.clone(), drain })
}

pub fn policy_command<'a>(
    ledger: &Ledger,
    tenants: impl IntoIterator<Item = (&'a str, TenantRules)>,
) -> Command {
    let tenants = tenants.into_iter().map(|(name, rules)| (parse(name), rules));
    let policy = Policy { tenants: tenants.collect() };
    Command::Tenants(TenantCommand::SetPolicy { after: ledger.policy().revision(), policy })
}

/// Parses a constant of a test.
pub fn parse<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> T {
    text.parse().expect("a constant of a test is well-formed")
}

pub fn node_name(node: NodeId) -> NodeName {
    parse(&format!("node-{node}"))
}

pub fn first_receipt_key() -> ReceiptKey {
    ReceiptKey::new(CLUSTER, &FIRST_RECEIPT_KEY)
}

/// All keys that receipts of this cluster may ever be made with.
pub fn receipt_keys() -> ReceiptKeyring {
    let removals = (1..=u64::from(u8::MAX)).map(|node| secret_after_removal(NodeId(node)));
    let secrets: Vec<_> = std::iter::once(FIRST_RECEIPT_KEY).chain(removals).collect();
    let mut keys = ReceiptKeyring::default();
    keys.update(CLUSTER, &secrets, Moment::default());
    keys
}

fn secret_after_removal(removed: NodeId) -> [u8; 32] {
    [u8::try_from(removed.0).unwrap_or(u8::MAX).wrapping_add(FIRST_RECEIPT_KEY[0]); 32]
}

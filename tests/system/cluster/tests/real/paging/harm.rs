//! What leaves callers without a license.

use std::time::Duration;

use leasehold_cluster_tests::{Cluster, run_admin, run_command};
use leasehold_local_cluster::vendor::production_set;
use leasehold_types::entitlement::LicenseSet;

use super::fleet::{Fleet, YEAR, issue_certificate};
use super::on_call::OnCall;
use super::{FEATURE, UNITS};
use crate::alerts::date_in_days;
use crate::prometheus::NODES;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Harm {
    NoUnits,
    BlockedPort,
    RevokedFleet,
    ExpiredFleet,
    EndedContract,
    NoQuorum,
    DeadCluster,
    WrongPolicy,
}

impl Harm {
    /// What one of the pages must say, if there is a leader.
    pub(super) fn cause(self) -> &'static str {
        match self {
            Self::NoUnits => "exhausted",
            Self::BlockedPort => "LeaseholdEnginesSilent",
            Self::RevokedFleet | Self::ExpiredFleet => "has expired or was revoked",
            Self::EndedContract => "no node may grant any",
            Self::NoQuorum => "no leader",
            Self::DeadCluster => "no node answers",
            Self::WrongPolicy => "tenant_not_allowed",
        }
    }

    pub(super) fn tenant(self) -> &'static str {
        if self == Self::WrongPolicy { "acme" } else { "" }
    }

    pub(super) async fn prepare(self, cluster: &mut Cluster) {
        if self == Self::WrongPolicy {
            cluster.apply_policy(1, "tenants.acme.clients = ['engine']").await;
        }
    }

    pub(super) async fn inflict(self, on_call: &mut OnCall, fleet: &mut Fleet) {
        let (cluster, node) = (&mut on_call.cluster, on_call.node);
        match self {
            Self::NoUnits => fleet.set_units_per_call(5),
            Self::BlockedPort => {
                let ports = NODES.map(|id| cluster.layout(id).ports.engines.port().to_string());
                let rule = format!("tcp dport {{ {} }} drop", ports.join(","));
                let chain = format!("chain in {{ type filter hook input priority 0 ; {rule} ; }}");
                run_command(&format!("nft add table inet firewall {{ {chain} ; }}")).unwrap();
            }
            Self::RevokedFleet => {
                let preview =
                    run_admin(cluster, node, &["certs", "revoke", "engine", "--dry-run"]).await;
                assert!(
                    preview.contains("3 engines") && preview.contains("would lose"),
                    "{preview}"
                );
                fleet.wait_until_served(20).await;
                let done = run_admin(cluster, node, &["certs", "revoke", "engine"]).await;
                assert!(done.contains("3 engines"), "{done}");
            }
            Self::ExpiredFleet => {
                issue_certificate(cluster, "engine", Duration::from_secs(15));
                std::mem::replace(fleet, Fleet::start(cluster, "").await).engines.stop().await;
            }
            Self::EndedContract => {
                let set = production_set("production", None, [(FEATURE, UNITS)]).unwrap();
                let [starts, contract_end, maintenance_until] = [date_in_days(-2); 3];
                cluster
                    .install_sets(vec![LicenseSet {
                        starts,
                        contract_end,
                        maintenance_until,
                        ..set
                    }])
                    .await;
            }
            Self::NoQuorum => {
                NODES.into_iter().filter(|id| *id != node).for_each(|id| cluster.power_off(id));
            }
            Self::DeadCluster => NODES.into_iter().for_each(|id| cluster.power_off(id)),
            Self::WrongPolicy => {
                cluster.apply_policy(1, "tenants.acme.clients = ['Engine']").await;
            }
        }
    }

    pub(super) async fn repair(self, cluster: &mut Cluster) {
        match self {
            Self::BlockedPort => drop(run_command("nft delete table inet firewall").unwrap()),
            Self::ExpiredFleet => issue_certificate(cluster, "engine", YEAR / 2),
            Self::DeadCluster => NODES.into_iter().for_each(|id| cluster.start_node(id)),
            Self::WrongPolicy => {
                run_admin(cluster, 2, &["policy", "apply", "--revision", "1"]).await;
            }
            Self::NoUnits | Self::RevokedFleet | Self::EndedContract | Self::NoQuorum => {
                unreachable!("only harms without a background are repaired")
            }
        }
    }
}

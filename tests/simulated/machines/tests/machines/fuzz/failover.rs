//! Proptest strategies for operators' failover commands: activate or stand down a backup set
//! (standby licenses), drain or resume a site, and change a license set's *placement*, the settings
//! for where it is granted. `arbitrary::command` mixes them into the input of the fuzz tests.

use std::collections::BTreeMap;

use leasehold_ledger::cloud::ContactCount;
use leasehold_ledger::command::Command;
use leasehold_ledger::id::{Epoch, NodeId, PoolId};
use leasehold_ledger::{
    AutonomyReport, AwayPolicy, FailoverMode, HolderStep, HomeSetting, LocalActivation, Placement,
    UNLIMITED_AUTONOMY_MS,
};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;

use super::arbitrary::{number, set, site};

/// Settings that suit either a production set or a backup set, but not always the set that they are
/// applied to.
fn placement() -> impl Strategy<Value = Placement> {
    let home = option::of(
        option::of(site())
            .prop_map(|home_site| home_site.map_or(HomeSetting::Floating, HomeSetting::At)),
    );
    let away = option::of(prop::sample::select(vec![
        AwayPolicy::Never,
        AwayPolicy::HomeDown,
        AwayPolicy::Idle,
    ]));
    let mode = || option::of(prop::sample::select(vec![FailoverMode::Auto, FailoverMode::Manual]));
    let production = (home, away, option::of(number()), option::of(0..100_000_000_u64)).prop_map(
        |(home, away, keep, autonomy_ms)| Placement {
            home,
            away,
            keep,
            autonomy_ms,
            ..Placement::default()
        },
    );
    let sites = || option::of(vec(site(), 0..2));
    let backup = (sites(), sites(), mode(), mode(), option::of(number())).prop_map(
        |(covers, serves_sites, activation, deactivation, activate_after_ms)| Placement {
            covers,
            serves_sites,
            activation,
            deactivation,
            activate_after_ms,
            ..Placement::default()
        },
    );
    let unlimited = site().prop_map(|home| Placement {
        home: Some(HomeSetting::At(home)),
        autonomy_ms: Some(UNLIMITED_AUTONOMY_MS),
        ..Placement::default()
    });
    prop_oneof![production, backup, unlimited]
}

fn holder_step() -> impl Strategy<Value = HolderStep> {
    let epoch = || number().prop_map(Epoch);
    let report =
        (any::<bool>(), set(), number(), number()).prop_map(|(is_waiting, set, ms, units)| {
            let peaks: BTreeMap<_, _> = (0..5).map(|pool| (PoolId(pool), units)).collect();
            let activation =
                LocalActivation { active_ms: ms, peaks: peaks.clone(), continues: None };
            let contact = Some(ContactCount { age_ms: ms, ..ContactCount::default() });
            AutonomyReport {
                is_waiting,
                backup_use: peaks,
                activations: [(set, activation)].into(),
                contact,
            }
        });
    prop_oneof![
        (epoch(), 0..2_u64, report).prop_map(|(epoch, seq, report)| HolderStep::Report {
            epoch,
            seq,
            report
        }),
        epoch().prop_map(|epoch| HolderStep::AnnounceStop { epoch }),
        epoch().prop_map(|epoch| HolderStep::Surrender { epoch, used: Vec::new() }),
        Just(HolderStep::DeclareGone),
    ]
}

pub(super) fn command() -> impl Strategy<Value = Command> {
    prop_oneof![
        (set(), option::of(number()), any::<bool>())
            .prop_map(|(set, for_ms, is_drill)| Command::Activate { set, for_ms, is_drill }),
        set().prop_map(|set| Command::StandDown { set }),
        (1..4_u64, holder_step())
            .prop_map(|(node, step)| Command::Holder { node: NodeId(node), step }),
        (set(), number(), placement()).prop_map(|(set, after, placement)| Command::Place {
            set,
            after,
            placement
        }),
        (site(), option::of(number()))
            .prop_map(|(site, for_ms)| Command::DrainSite { site, for_ms }),
        (site(), number()).prop_map(|(site, drain)| Command::ResumeSite { site, drain }),
    ]
}

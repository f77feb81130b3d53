//! Proptest strategies for operators' failover commands: activate or stand down a backup set
//! (standby licenses), drain or resume a site, and change a license set's *placement*, the settings
//! for where it is granted. `arbitrary::command` mixes them into the input of the fuzz tests.

use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;

use super::arbitrary::{number, set, site};
use crate::ledger::command::Command;
use crate::ledger::{AwayPolicy, FailoverMode, HomeSetting, Placement};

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
    prop_oneof![production, backup]
}

pub(super) fn command() -> impl Strategy<Value = Command> {
    prop_oneof![
        (set(), option::of(number()), any::<bool>())
            .prop_map(|(set, for_ms, is_drill)| Command::Activate { set, for_ms, is_drill }),
        set().prop_map(|set| Command::StandDown { set }),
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

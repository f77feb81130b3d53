//! Converts *placements* to and from protobuf, and warns of surprising ones.
//!
//! A placement holds the operators' settings for one license set. They take precedence over the
//! vendor's license document (the entitlement). The main ones are:
//!
//! * `home`: the site (data center) that the set is for. A *floating* set has no home.
//! * `away`: when other sites may use the set. `keep` is how many units they leave to the home.
//! * `covers`: the sites whose outage activates a backup set, which is otherwise on standby.
//! * `autonomy_ms`: how long an isolated node of the home site may keep granting the set.
//!
//! The `Failover` service and the status use this module.

use leasehold_display::format_duration;
use leasehold_ledger::event::OperatorOverride;
use leasehold_ledger::id::{SetName, SiteName};
use leasehold_ledger::{AwayPolicy, FailoverMode, HomeSetting, Ledger, Placement, SetRecord};
use leasehold_wire::v1::placement::Home as WireHome;
use leasehold_wire::{parse_field, v1};
use tonic::Status;

use super::policy::strict_caps_warning;
use crate::problems::sets::sites_without_nodes;

/// Returns who placed a license set, and the placement. Both are `None` if the set has no
/// placement.
pub(crate) fn wire_set_placement(
    ledger: &Ledger,
    set: &SetName,
) -> (Option<v1::Override>, Option<v1::Placement>) {
    match ledger.placement(set) {
        Some((operator_override, placement)) => {
            (Some(wire_override(operator_override)), Some(wire_placement(placement)))
        }
        None => (None, None),
    }
}

/// Describes who made a manual change that is still in force, when, and why.
pub(crate) fn wire_override(operator_override: &OperatorOverride) -> v1::Override {
    v1::Override {
        number: operator_override.number,
        by: operator_override.order.by.to_string(),
        reason: operator_override.order.reason.to_string(),
        unix_ms: operator_override.wall_ms,
    }
}

/// When sites other than its home may use a set. `Unspecified`: the set has no home.
pub(crate) fn wire_away(set: Option<&SetRecord>) -> v1::Away {
    let away = set.filter(|set| set.home.is_some()).map(|set| set.away);
    away.map_or(v1::Away::Unspecified, away_to_wire)
}

fn away_to_wire(away: AwayPolicy) -> v1::Away {
    match away {
        AwayPolicy::Never => v1::Away::Never,
        AwayPolicy::HomeDown => v1::Away::HomeDown,
        AwayPolicy::Idle => v1::Away::Idle,
    }
}

fn mode_to_wire(mode: Option<FailoverMode>) -> v1::Mode {
    match mode {
        None => v1::Mode::Unspecified,
        Some(FailoverMode::Auto) => v1::Mode::Auto,
        Some(FailoverMode::Manual) => v1::Mode::Manual,
    }
}

fn wire_placement(placement: &Placement) -> v1::Placement {
    let home = placement.home.as_ref().map(|home| match home {
        HomeSetting::Floating => WireHome::Floating(true),
        HomeSetting::At(site) => WireHome::HomeSite(site.to_string()),
    });
    let covers = placement.covers.iter().flatten();
    v1::Placement {
        home,
        away: placement.away.map_or(v1::Away::Unspecified, away_to_wire).into(),
        keep: placement.keep,
        limit: placement.limit,
        covers: covers.map(ToString::to_string).collect(),
        activate: mode_to_wire(placement.activation).into(),
        stand_down: mode_to_wire(placement.deactivation).into(),
        activate_after_ms: placement.activate_after_ms,
        autonomy_ms: placement.autonomy_ms,
        serve_at: placement.serves_sites.iter().flatten().map(ToString::to_string).collect(),
    }
}

/// Parses a placement that an operator has sent. The ledger validates it later.
pub(crate) fn placement_from_wire(wire: &v1::Placement) -> Result<Placement, Status> {
    let home = match &wire.home {
        None | Some(WireHome::Floating(false)) => None,
        Some(WireHome::Floating(true)) => Some(HomeSetting::Floating),
        Some(WireHome::HomeSite(site)) => Some(HomeSetting::At(parse_field("home_site", site)?)),
    };
    let mode = |mode| match mode {
        v1::Mode::Unspecified => None,
        v1::Mode::Auto => Some(FailoverMode::Auto),
        v1::Mode::Manual => Some(FailoverMode::Manual),
    };
    let parse_sites = |field, site_names: &[String]| -> Result<Option<Vec<SiteName>>, Status> {
        let sites: Vec<SiteName> = site_names
            .iter()
            .map(|site| parse_field(field, site))
            .collect::<Result<_, Status>>()?;
        // An empty list means that the operator has not set this field.
        Ok(if sites.is_empty() { None } else { Some(sites) })
    };
    Ok(Placement {
        home,
        away: match wire.away() {
            v1::Away::Unspecified => None,
            v1::Away::Never => Some(AwayPolicy::Never),
            v1::Away::HomeDown => Some(AwayPolicy::HomeDown),
            v1::Away::Idle => Some(AwayPolicy::Idle),
        },
        keep: wire.keep,
        limit: wire.limit,
        covers: parse_sites("covers", &wire.covers)?,
        serves_sites: parse_sites("serve_at", &wire.serve_at)?,
        activation: mode(wire.activate()),
        deactivation: mode(wire.stand_down()),
        activate_after_ms: wire.activate_after_ms,
        autonomy_ms: wire.autonomy_ms,
        is_autonomy_implied: false,
    })
}

/// Warnings about effects of a set's placement that the operator may not have intended.
pub(crate) fn placement_warnings(ledger: &Ledger, name: &SetName) -> Vec<String> {
    let Some(set) = ledger.sets().get(name) else { return Vec::new() };
    let mut warnings: Vec<String> = sites_without_nodes(ledger, set)
        .map(|site| format!("no node is in site {site}: is its name right?"))
        .collect();

    if set.is_resident_backup() && set.covers.iter().eq(&set.home) {
        warnings.push(format!(
            "set {name} covers only its own home, so it fails with that site: give it a home at another site"
        ));
    }
    let serve_at =
        ledger.placement(name).and_then(|(_, placement)| placement.serves_sites.as_ref());
    if set.is_resident_backup() && serve_at.is_some_and(|sites| *sites != set.serves_sites) {
        warnings.push(format!(
            "serve_at has no effect, because the units of set {name} never leave its home"
        ));
    }
    if set.is_unlimited() {
        warnings.push(format!(
            "if a node of the home site dies, its units of set {name} are unavailable until it returns, or \
             you confirm that its data directory will never run again: `leasehold node fence --gone`"
        ));
    } else if set.autonomy_ms > 0 {
        let node = if set.home.is_some() { "a node of the home site" } else { "a node" };
        warnings.push(format!(
            "if {node} dies, its units of set {name} are unavailable for {}, unless the \
             node starts again or you confirm that it is off: `leasehold node fence --powered-off`",
            format_duration(set.autonomy_ms)
        ));
    }
    if set.autonomy_ms > 0 {
        warnings.extend(strict_caps_warning(ledger));
    }
    warnings
}

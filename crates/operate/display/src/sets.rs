//! The tables of license sets, of backup sets, and of the periods in which those were in use.

use leasehold_pages::Column::{MinorText, Number, Text};
use leasehold_pages::{Cell, Table, Tone};
use leasehold_wire::v1::{self, SetKind, SetState};

use crate::{
    UNLIMITED_AUTONOMY_MS, describe_burst_limit, describe_drain, format_duration, format_list,
    format_rough_duration, outside_term_name, set_kind_name, set_state_name,
};

/// One row for each set. A row names at most [`FEATURES_IN_ROW`] features.
#[must_use]
pub fn sets_table(sets: &[v1::LicenseSet]) -> Table {
    let rows = sets.iter().map(|set| {
        let state = match (outside_term_name(set), set.limit) {
            (Some(name), _) => Cell::pill(name, Tone::Plain),
            (None, Some(limit)) => Cell::pill(describe_burst_limit(limit), Tone::Plain),
            (None, None) => set_state_cell(set.kind(), set.state()),
        };
        let away = away_name(set.away()).map(|away| match set.keep {
            0 => away.to_owned(),
            keep => format!("{away}, but {keep}"),
        });
        let autonomy = match set.autonomy_ms {
            0 => Cell::unknown(),
            UNLIMITED_AUTONOMY_MS => Cell::with_sort_key("unlimited", UNLIMITED_AUTONOMY_MS),
            ms => Cell::with_sort_key(format_duration(ms), ms),
        };
        let covers = match (&set.covers[..], &set.serve_at[..]) {
            ([], _) => None,
            (covers, []) => Some(covers.join(", ")),
            (covers, serve_at) => {
                Some(format!("{}, at {}", covers.join(", "), serve_at.join(", ")))
            }
        };
        let units = describe_units(&set.features);
        [
            (&set.name).into(),
            set_kind_name(set.kind()).into(),
            state,
            if set.home.is_empty() { "floating" } else { &set.home }.into(),
            away.into(),
            autonomy,
            covers.into(),
            Cell::from(format!("{} to {}", set.contract_start, set.contract_end)),
            (&set.maintenance_until).into(),
            match set.kind() {
                SetKind::Burst => format!("billed by use, up to {units}").into(),
                SetKind::Production | SetKind::Backup | SetKind::Unspecified => units.into(),
            },
        ]
    });
    let columns = [
        Text("Set"),
        Text("Kind"),
        Text("State"),
        Text("Home"),
        MinorText("Away"),
        Number("Autonomy"),
        MinorText("Covers"),
        Text("Contract"),
        MinorText("Maintenance until"),
        Text("Units"),
    ];
    Table::new("sets", &columns, rows).with_empty_text("No entitlement is installed.")
}

/// [`format_list`] cuts a longer list.
pub const FEATURES_IN_ROW: usize = 5;

fn describe_units(features: &[v1::SetFeature]) -> String {
    format_list(features.iter().map(|entry| format!("{} {}", entry.units, entry.feature)))
}

/// When sites other than its home may use a set. `None`: the set has no home.
#[must_use]
pub fn away_name(away: v1::Away) -> Option<&'static str> {
    match away {
        v1::Away::Unspecified => None,
        v1::Away::Never => Some("never"),
        v1::Away::HomeDown => Some("home-down"),
        v1::Away::Idle => Some("idle"),
    }
}

#[must_use]
pub fn set_state_cell(kind: SetKind, state: SetState) -> Cell {
    let tone = match state {
        // A backup set is on standby in normal operation.
        SetState::Active if kind == SetKind::Backup => Tone::Warn,
        SetState::Active => Tone::Good,
        SetState::Draining => Tone::Warn,
        SetState::Standby | SetState::Unspecified => Tone::Plain,
    };
    Cell::pill(set_state_name(state), tone)
}

/// The billed use of burst sets.
pub fn burst_table(used: impl IntoIterator<Item = v1::BurstUse>) -> Table {
    let rows = used.into_iter().map(|used| {
        let v1::BurstUse { period, set, feature, unit_seconds, peak, peak_sum } = used;
        [
            period.into(),
            set.into(),
            feature.into(),
            unit_seconds.into(),
            peak.into(),
            peak_sum.into(),
        ]
    });
    let columns = [
        Text("Period"),
        Text("Set"),
        Text("Feature"),
        Number("Unit-seconds"),
        Number("Peak"),
        Number("Sum of daily peaks"),
    ];
    Table::new::<[Cell; 6]>("burst", &columns, rows)
}

/// Words the state of backup sets.
pub struct BackupSetsView<'a> {
    pub failover: &'a v1::ShowFailoverResponse,
    pub node_name: &'a dyn Fn(u64) -> String,
    /// Whether a site grants nothing only because its nodes are fenced.
    pub is_site_fenced: &'a dyn Fn(&str) -> bool,
}

impl BackupSetsView<'_> {
    /// One row for each backup set, in their order.
    #[must_use]
    pub fn table(&self) -> Table {
        let rows = self.failover.sets.iter().map(|set| {
            [
                (&set.name).into(),
                set_state_cell(SetKind::Backup, set.state()),
                set.covers.join(", ").into(),
                self.notes(set).join("; ").into(),
            ]
        });
        let columns = [Text("Set"), Text("State"), MinorText("Covers"), Text("Note")];
        Table::new("backups", &columns, rows).with_empty_text("The entitlement has no backup set.")
    }

    /// Why a set is in its state, and what comes next.
    #[must_use]
    pub fn notes(&self, set: &v1::BackupSet) -> Vec<String> {
        let next = set.next.as_ref().map(|v1::Activation { site, in_ms }| {
            let delay = format_duration(*in_ms);
            format!("becomes active for {site} in {delay} unless {site} recovers")
        });
        let order = set.word.as_ref().map(|order| match order.reason.as_str() {
            "" => format!("last order by {}", order.by),
            reason => format!("last order by {} ({reason})", order.by),
        });
        let others = [
            (set.state() == SetState::Draining)
                .then(|| "waits until its calls have ended or got production units".to_owned()),
            next,
            (!set.silenced.is_empty())
                .then(|| format!("ignores the outage of {}", set.silenced.join(", "))),
            order,
            set.manual.then(|| "only operators activate it".to_owned()),
            set.too_late_for_running
                .then(|| "becomes active too late for running calls".to_owned()),
        ];
        let causes = set.causes.iter().map(|cause| self.describe_cause(cause));
        causes.chain(others.into_iter().flatten()).collect()
    }

    fn describe_cause(&self, cause: &v1::Cause) -> String {
        if cause.isolated_node > 0 {
            return format!(
                "activated by {} in its isolation",
                (self.node_name)(cause.isolated_node)
            );
        }
        if cause.site.is_empty() {
            let end = cause.ends_in_ms.map(|ms| format!(", for {} more", format_duration(ms)));
            return format!("active by an operator's order{}", end.unwrap_or_default());
        }
        let site = self.failover.sites.iter().find(|site| site.name == cause.site);
        let state = site.map(|site| format!(", which {}", self.describe_site(site)));
        format!("active for {}{}", cause.site, state.unwrap_or_default())
    }

    /// The present state, because the ledger's outage lasts beyond a repair or the end of a drain.
    fn describe_site(&self, site: &v1::SiteRecord) -> String {
        match &site.drain {
            Some(drain) => format!("is {}", describe_drain(drain)),
            None if (self.is_site_fenced)(&site.name) => "is fenced".to_owned(),
            None if !site.up => "is down".to_owned(),
            None if !site.well => "has unavailable units".to_owned(),
            None => describe_recovery(site).unwrap_or_else(|| "is healthy again".to_owned()),
        }
    }
}

/// `None` unless the site is healthy, but not yet for long enough.
#[must_use]
pub fn describe_recovery(site: &v1::SiteRecord) -> Option<String> {
    let left = format_duration(site.outage.as_ref()?.ends_in_ms?);
    Some(format!("is healthy again, and counts as stable in {left}"))
}

/// The periods from the activation of a backup set until it was on standby again.
pub fn periods_table<'a>(periods: impl Iterator<Item = &'a v1::Episode>) -> Table {
    let rows = periods.map(|period| {
        let began = format!("{} ago", format_rough_duration(period.began_ms_ago));
        let lasted = format_duration(period.for_ms) + if period.ended { "" } else { " so far" };
        [
            period.number.into(),
            (period.set.clone() + if period.drill { ", an exercise" } else { "" }).into(),
            Cell::with_sort_key(began, period.began_ms_ago),
            Cell::with_sort_key(lasted, period.for_ms),
            (!period.peak.is_empty()).then(|| describe_units(&period.peak)).into(),
        ]
    });
    let columns =
        [Number("Episode"), Text("Set"), Number("Began"), Number("Lasted"), Text("Peak units")];
    Table::new("periods", &columns, rows).with_empty_text("No leader has recorded such a time.")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format_table;

    #[test]
    fn a_set_that_is_active_for_a_resumed_site_says_that_the_site_is_healthy() {
        let outage = Some(v1::Outage { ends_in_ms: Some(20_000), ..Default::default() });
        let name = "east".to_owned();
        let causes = vec![v1::Cause { site: name.clone(), ..Default::default() }];
        let sites =
            vec![v1::SiteRecord { name, up: true, well: true, outage, ..Default::default() }];
        let view = BackupSetsView {
            failover: &v1::ShowFailoverResponse { sites, ..Default::default() },
            node_name: &|id| id.to_string(),
            is_site_fenced: &|_| false,
        };
        assert_eq!(
            view.notes(&v1::BackupSet { causes, ..Default::default() }),
            ["active for east, which is healthy again, and counts as stable in 20s"]
        );
    }

    #[test]
    fn burst_units_do_not_look_bought() {
        for (kind, is_billed) in [(SetKind::Burst, true), (SetKind::Production, false)] {
            let features = vec![v1::SetFeature { feature: "cpa".to_owned(), units: 50 }];
            let set = v1::LicenseSet { kind: kind.into(), features, ..Default::default() };
            let text = format_table(&sets_table(&[set]));
            assert_eq!(text.contains("billed by use, up to 50 cpa"), is_billed, "{text}");
        }
    }
}

//! Prometheus metrics for *shortfalls*: license units that are missing, or soon will be, because
//! the contract or the maintenance of a license set ends. There is no shortfall if another set
//! replaces the units.
//!
//! When a contract ends, the set grants nothing. When maintenance ends, its units are missing only
//! for programs that were built after that date.

use leasehold_ledger::Ledger;
use leasehold_ledger::shortfall::{Shortfall, shortfalls};
use leasehold_types::entitlement::Date;
use metrics::gauge;

use super::publish::{ms_to_seconds, to_gauge};
use crate::problems::licenses::EXPIRY_WARNING_DAYS;

/// Memoizes the shortfalls. Computing them for many license sets is slow.
/// So they are recomputed only if the date or the catalog version has changed. That version
/// rises with every change of the license sets.
#[derive(Default)]
pub(super) struct ShortfallCache {
    /// The cache key: the catalog version and the date.
    computed_for: Option<(u64, Date)>,
    shortfalls: Vec<Shortfall>,
}

impl ShortfallCache {
    /// `local_day` is the date by which an isolated node ends contracts.
    pub(super) fn publish(&mut self, ledger: &Ledger, local_day: Option<Date>) {
        let (Some(today), Some(installed)) =
            (ledger.today().max(local_day), ledger.installed_entitlement())
        else {
            return;
        };
        let cache_key = Some((ledger.catalog_version(), today));
        if self.computed_for != cache_key {
            self.shortfalls = shortfalls(&installed.entitlement.sets, today, EXPIRY_WARNING_DAYS);
            self.computed_for = cache_key;
        }
        self.shortfalls.iter().for_each(|shortfall| publish_shortfall(ledger, shortfall));
    }
}

fn publish_shortfall(ledger: &Ledger, shortfall: &Shortfall) {
    let Shortfall { term, last_day, missing, .. } = shortfall;
    let Some(from) = last_day.add_days(1) else { return };
    let begins_ms = ledger.shortfall_begins_ms(shortfall);
    // `kind` is production or backup, `before` is the number of units on `last_day`, and `term`
    // says whether the contract or the maintenance ends.
    for ((kind, feature), (missing, before)) in missing {
        let labels = [
            ("kind", kind.to_string()),
            ("feature", feature.to_string()),
            ("term", term.as_str().to_owned()),
            ("from", from.to_string()),
        ];
        gauge!("leasehold_shortfall_begins_seconds", &labels).set(ms_to_seconds(begins_ms));
        for (state, units) in [("missing", missing), ("before", before)] {
            let labels = [&labels[..], &[("state", state.to_owned())]].concat();
            gauge!("leasehold_shortfall_units", &labels).set(to_gauge(*units));
        }
    }
}

#[cfg(test)]
mod tests {
    use leasehold_node::testing::ledgers::{
        apply, cluster_ledger, install_command, production_set,
    };
    use metrics_exporter_prometheus::PrometheusBuilder;

    use super::*;

    #[test]
    fn the_metrics_show_which_units_no_other_set_replaces_and_from_which_day_on() {
        let old = || production_set("main-2026", "2026-01-01", "2026-12-31", 200);
        let new = |units| production_set("main-2027", "2027-01-01", "2027-12-31", units);
        let mut ledger = cluster_ledger(&["east"]);
        let mut cache = ShortfallCache::default();
        for (serial, sets, missing, begins_s) in [
            (1, vec![old()], Some(200), 1_798_804_800),
            (2, vec![old(), new(150)], Some(50), 1_798_761_600),
            (3, vec![old(), new(200)], None, 0),
        ] {
            apply(&mut ledger, &install_command(serial, sets));
            let recorder = PrometheusBuilder::new().build_recorder();
            metrics::with_local_recorder(&recorder, || cache.publish(&ledger, None));
            let page = recorder.handle().render();
            let labels =
                "kind=\"production\",feature=\"cpa\",term=\"contract\",from=\"2027-01-01\"";
            let expected = missing.map(|missing| {
                [
                    format!("leasehold_shortfall_begins_seconds{{{labels}}} {begins_s}"),
                    format!("leasehold_shortfall_units{{{labels},state=\"missing\"}} {missing}"),
                    format!("leasehold_shortfall_units{{{labels},state=\"before\"}} 200"),
                ]
            });
            let mut expected: Vec<String> = expected.into_iter().flatten().collect();
            let mut series: Vec<&str> = page.lines().filter(|line| line.contains('{')).collect();
            expected.sort_unstable();
            series.sort_unstable();
            assert_eq!(series, expected, "serial {serial}");
        }
    }
}

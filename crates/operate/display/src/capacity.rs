//! The comparison of bought and used units as text, for `leasehold capacity` and the page Capacity.

use leasehold_wire::v1;

use crate::{format_rough_duration, format_tenths};

pub const BACKUP_PEAK_NOTE: &str =
    "the largest use of a backup set includes drills, and free units that nodes held ready";
pub const FORGOTTEN_ACTIVATIONS_NOTE: &str =
    "earlier activations may be missing, because the cluster keeps only the last 1,000";

/// How much of the time the figures cover.
#[must_use]
pub fn describe_capacity_coverage(capacity: &v1::ShowCapacityResponse) -> String {
    let length_s = capacity.until_unix_s.abs_diff(capacity.from_unix_s);
    let [known, length] = [capacity.known_s.min(length_s), length_s]
        .map(|seconds| format_rough_duration(seconds.saturating_mul(1_000)));
    format!(
        "the figures cover {} of this time: {known} of {length}. Hours without figures are left out",
        format_share(capacity.known_s, length_s)
    )
}

/// A percentage that is rounded down, so that a time with gaps never has 100 %.
#[must_use]
pub fn format_share(part: u64, whole: u64) -> String {
    match part.saturating_mul(1_000) / whole.max(1) {
        0 if part > 0 => "under 0.1 %".to_owned(),
        0 => "0 %".to_owned(),
        1_000.. => "100 %".to_owned(),
        tenths => format!("{} %", format_tenths(tenths)),
    }
}

/// The units that were bought at the time, such as `100` or `100–120`.
#[must_use]
pub fn format_bought_then(row: &v1::FeatureCapacity) -> Option<String> {
    let (least, most) = row.bought_least.zip(row.bought_most)?;
    Some(if least == most { most.to_string() } else { format!("{least}–{most}") })
}

/// Today's units above the peak. `None` if the peak is not known. If callers lacked units, the peak
/// is below the demand, so it does not show that any unit is spare.
#[must_use]
pub fn spare_units(row: &v1::FeatureCapacity) -> Option<u64> {
    let spare = row.bought_today.saturating_sub(row.peak?);
    (row.short_callers == 0 || spare == 0).then_some(spare)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_never_hides_a_gap_or_a_record() {
        let shares = [0, 1, 5_000, 9_999, 10_000].map(|part| format_share(part, 10_000));
        assert_eq!(shares, ["0 %", "under 0.1 %", "50.0 %", "99.9 %", "100 %"]);
    }

    #[test]
    fn no_unit_is_called_spare_without_figures_or_after_a_shortage() {
        let spare = |peak, short_callers| {
            let row = v1::FeatureCapacity { bought_today: 10, ..Default::default() };
            spare_units(&v1::FeatureCapacity { peak, short_callers, ..row })
        };
        let found = [spare(Some(4), 0), spare(Some(12), 3), spare(None, 0), spare(Some(4), 3)];
        assert_eq!(found, [Some(6), Some(0), None, None]);
    }
}

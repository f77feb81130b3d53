//! Charts of the history of use. Each row is one step. A step without samples is drawn as a gap,
//! never as zero.

use std::collections::BTreeMap;
use std::fmt::Display;

use jiff::Timestamp;
use jiff::tz::TimeZone;
pub(crate) use leasehold_display::average_tenths;
use leasehold_display::{format_seconds, format_tenths, history_lost_calls, history_went_without};
use leasehold_pages::build_url;
use leasehold_pages::chart::{
    AxisKind, Chart, Layer, MAX_TICKS, Mark, Scale, TimeAxis, band_path, shade_path,
    sparkline_path, strip_path,
};
use leasehold_wire::v1::{self, CallCount, HistoryRow};

/// If more than this many times the peak was bought, that line is left out: it would flatten the use.
const MAX_BOUGHT_PER_PEAK: u64 = 5;
/// Events that are nearer than this part of the width share a mark. That bounds the page's size.
const MAX_MARKS: usize = 24;
const MAX_EVENTS_PER_MARK: usize = 2;
const TICK_MINUTES: [i64; 13] = [1, 2, 5, 10, 15, 30, 60, 120, 180, 360, 720, 1_440, 2_880];
const SPARKLINE_STEPS: usize = 25;

/// The history of one feature.
pub(crate) struct ChartSource<'a> {
    pub(crate) feature: &'a str,
    pub(crate) rows: &'a [HistoryRow],
    /// `None`: the steps are calendar days.
    pub(crate) step_s: Option<i64>,
    pub(crate) zone: &'a TimeZone,
    pub(crate) outages: &'a [v1::HistoryOutage],
}

impl ChartSource<'_> {
    /// Peak and average over time. `events` are Unix times in seconds with texts, the oldest first.
    pub(crate) fn usage_chart(&self, events: &[(i64, impl Display)]) -> Chart {
        let mut chart = self.use_below(self.values(bought).flatten().max().unwrap_or(0));
        let strip = |row, count: fn(&HistoryRow) -> Option<CallCount>| {
            strip_path(
                row,
                self.values(count).map(|calls| calls.is_some_and(|calls| calls.count > 0)),
            )
        };
        chart.layers.extend([
            Layer::new("bought", "bought", chart.scale.line(self.values(bought))),
            self.outage_bands(),
            Layer::new("without", "callers went without", strip(0, history_went_without)),
            Layer::new("lost", "lost calls", strip(1, history_lost_calls)),
        ]);
        chart.marks = self.marks(events);
        chart
    }

    /// The average use of several features together.
    pub(crate) fn total_chart(&self, events: &[(i64, impl Display)]) -> Chart {
        let mut chart = self.use_below(0);
        chart.layers.pop();
        chart.layers.push(self.outage_bands());
        chart.readings.retain(|(name, _)| *name == "Average");
        Chart {
            title: "Units in use".to_owned(),
            summary: format!("The average of each minute, of {}", self.feature),
            marks: self.marks(events),
            zoom_url: Some("/usage".to_owned()),
            ..chart
        }
    }

    /// A tenant's busiest minute and average over time, against the cap that it has now.
    pub(crate) fn tenant_chart(
        &self,
        cap: Option<&v1::TenantCap>,
        events: &[(i64, impl Display)],
        zoom_url: String,
    ) -> Chart {
        let mut chart = self.use_below(cap.map_or(0, |cap| cap.units));
        if let Some(peak) = self.values(peak).flatten().max() {
            chart.summary = format!("Busiest minute {peak}");
        }
        chart.layers.pop();
        chart.layers.push(Layer::new(
            "peak",
            "busiest minute",
            chart.scale.line(self.values(peak)),
        ));
        chart.readings[0].0 = "Busiest minute";
        if let Some(cap) = cap {
            let line = chart.scale.line(self.rows.iter().map(|_| Some(cap.units)));
            chart.layers.push(Layer::new("bought", "cap now", line));
            chart.summary += &format!(". The cap for {} is {} now", cap.features, cap.units);
        }
        Chart { zoom_url: Some(zoom_url), marks: self.marks(events), ..chart }
    }

    /// Peak and average, on a scale that reaches `limit` unless the use is far below it.
    fn use_below(&self, limit: u64) -> Chart {
        let highest = self.values(peak).flatten().max();
        let scale = Scale::up_to(match highest {
            Some(peak) if peak > 0 && limit / MAX_BOUGHT_PER_PEAK > peak => peak,
            Some(_) | None => limit.max(highest.unwrap_or(0)),
        });
        let layers = vec![
            self.gaps(),
            Layer::new("average", "average", scale.in_tenths().area(self.values(average_tenths))),
            Layer::new("peak", "peak", scale.line(self.values(peak))),
        ];
        let mut chart = self.chart(format!("{} in use", self.feature), scale, layers);
        let averages = self.texts(|row| average_tenths(row).map(format_tenths));
        chart.readings.insert(1, ("Average", averages));
        chart
    }

    /// A bar for the peak of each day, against what was bought on that day.
    pub(crate) fn capacity_chart(&self) -> Chart {
        let needed = |row: &HistoryRow| Some(row.shortage?.needed_units);
        let all = self.values(peak).chain(self.values(bought)).chain(self.values(needed));
        let scale = Scale::up_to(all.flatten().max().unwrap_or(0));
        let bars = |class: &'static str, meaning| {
            let peaks = self.rows.iter().map(|row| peak(row).filter(|_| bar_class(row) == class));
            Layer::new(class, meaning, scale.bars(peaks))
        };
        // The days before a cluster existed are no gap.
        let first = self.values(peak).position(|peak| peak.is_some()).unwrap_or(0);
        let gaps = self.values(peak).enumerate().map(|(day, peak)| day >= first && peak.is_none());
        let layers = vec![
            Layer::new("gap", "not known", shade_path(gaps)),
            bars("daily", "daily peak"),
            bars("full", "all units in use"),
            bars("short", "too few units"),
            Layer::new("needed", "needed (estimate)", scale.bars(self.values(needed))),
            Layer::new("bought", "bought", scale.line(self.values(bought))),
        ];
        let mut chart = self.chart(self.feature.to_owned(), scale, layers);
        if first > 0 {
            chart.summary +=
                &format_in(self.zone, self.rows[first].from_unix_s, ". Records begin on %B %-d");
        }
        let callers = self.texts(|row| Some(row.shortage?.callers.to_string()));
        let missing = self.texts(|row| Some(row.shortage?.missing_units.to_string()));
        chart.readings.extend([("For lack of units", callers), ("More units (estimate)", missing)]);
        chart
    }

    fn chart(&self, title: String, scale: Scale, layers: Vec<Layer>) -> Chart {
        let peaks =
            |row: &HistoryRow| Some(peak(row).map_or("–".to_owned(), |peak| peak.to_string()));
        let without_service = |row: &HistoryRow| {
            row.without_service_s.filter(|seconds| *seconds > 0).map(format_seconds)
        };
        let readings = vec![
            ("Peak", self.texts(peaks)),
            ("Bought", self.texts(|row| row.bought.map(format_bought))),
            ("No service", self.texts(without_service)),
            ("Lost calls", self.texts(|row| format_unless_zero(history_lost_calls(row)?))),
            ("Went without", self.texts(|row| format_unless_zero(history_went_without(row)?))),
        ];
        Chart {
            title,
            summary: self.summary(),
            scale,
            axis: self.axis(),
            layers,
            readings,
            marks: Vec::new(),
            zoom_url: Some(build_url("/usage", &[("feature", self.feature)])),
        }
    }

    fn summary(&self) -> String {
        let highest = self.rows.iter().max_by_key(|row| peak(row));
        match highest.and_then(|row| Some((peak(row)?, row.bought))) {
            Some((peak, Some(bought))) => {
                format!("Peak {peak}, with {} bought", format_bought(bought))
            }
            Some((peak, None)) => format!("Peak {peak}. What was bought then is not recorded"),
            None => "No use is recorded for this time".to_owned(),
        }
    }

    fn values<T>(&self, value: fn(&HistoryRow) -> Option<T>) -> impl Iterator<Item = Option<T>> {
        self.rows.iter().map(value)
    }

    fn texts(&self, text: fn(&HistoryRow) -> Option<String>) -> Vec<String> {
        self.values(text).map(Option::unwrap_or_default).collect()
    }

    fn gaps(&self) -> Layer {
        Layer::new("gap", "not known", shade_path(self.values(peak).map(|peak| peak.is_none())))
    }

    fn outage_bands(&self) -> Layer {
        let bands = self.outages.iter().map(|outage| {
            band_path(self.locate(outage.from_unix_s).1, self.locate(outage.until_unix_s).1)
        });
        Layer::new("outage", "outage", bands.collect())
    }

    /// The step that contains a time, and the time's position in steps.
    fn locate(&self, unix_s: i64) -> (usize, f64) {
        let step = self.rows.partition_point(|row| row.from_unix_s <= unix_s).saturating_sub(1);
        let into_step_s = self.rows.get(step).map_or(0, |row| unix_s - row.from_unix_s);
        let fraction = into_step_s as f64 / self.step_s.unwrap_or(86_400) as f64;
        (step, step as f64 + fraction.clamp(0.0, 1.0))
    }

    fn marks(&self, events: &[(i64, impl Display)]) -> Vec<Mark> {
        let mut groups: BTreeMap<usize, (f64, Vec<_>)> = BTreeMap::new();
        for (unix_s, text) in events {
            let (step, position) = self.locate(*unix_s);
            let group = step * MAX_MARKS / self.rows.len().max(1);
            groups.entry(group).or_insert((position, Vec::new())).1.push(text);
        }
        let marks = groups.into_values().map(|(position, texts)| {
            let (shown, rest) = texts.split_at(texts.len().min(MAX_EVENTS_PER_MARK));
            let mut text = Vec::from_iter(shown.iter().map(ToString::to_string)).join("\nThen: ");
            if !rest.is_empty() {
                text += &format!("\nThen {} more.", rest.len());
            }
            Mark { position, text }
        });
        marks.collect()
    }

    fn axis(&self) -> TimeAxis {
        let zone = zone_name(self.zone);
        let Some(step_s) = self.step_s else {
            let days = self.rows.iter().map(|row| format_in(self.zone, row.from_unix_s, "%F"));
            return TimeAxis::of_days(&days.collect::<Vec<_>>(), &format!("Days in {zone}"));
        };
        let from_unix_s = self.rows.first().map_or(0, |row| row.from_unix_s);
        let steps = self.rows.len() as i64;
        let mut intervals_s = TICK_MINUTES.into_iter().map(|minutes| minutes * 60);
        let fits = |tick_s: &i64| *tick_s >= step_s && steps * step_s / tick_s <= MAX_TICKS as i64;
        let tick_s = intervals_s.find(fits).unwrap_or(7 * 86_400);
        let ticks = (0..=steps).filter_map(|step| {
            let unix_s = from_unix_s + step * step_s;
            let local_s = unix_s + offset_s(self.zone, unix_s);
            let pattern = if local_s % 86_400 == 0 { "%b %-d" } else { "%H:%M" };
            (local_s % tick_s == 0).then(|| (step as f64, format_in(self.zone, unix_s, pattern)))
        });
        TimeAxis {
            steps: self.rows.len(),
            kind: AxisKind::Clock { from_unix_s, step_s, tick_s },
            ticks: ticks.collect(),
            zone: zone.to_owned(),
        }
    }
}

/// The path of a small chart of peaks. Its scale ends at `entitled` or at the highest peak,
/// whichever is larger. Few rows are stretched to its width.
pub(crate) fn sparkline(rows: &[HistoryRow], entitled: u64) -> String {
    let top = rows.iter().filter_map(peak).fold(entitled, u64::max);
    let steps = SPARKLINE_STEPS.max(rows.len());
    sparkline_path((0..steps).map(|step| peak(rows.get(step * rows.len() / steps)?)), top)
}

pub(crate) fn peak(row: &HistoryRow) -> Option<u64> {
    Some(row.used?.peak)
}

/// Such as `100`, or `100–120` if the units changed.
pub(crate) fn format_bought(v1::HistoryBought { least, most, .. }: v1::HistoryBought) -> String {
    if least == most { most.to_string() } else { format!("{least}–{most}") }
}

/// Formats a time with a pattern of `strftime`.
pub(crate) fn format_in(zone: &TimeZone, unix_s: i64, pattern: &str) -> String {
    let time = Timestamp::from_second(unix_s).unwrap_or_default();
    time.to_zoned_datetime(zone.clone()).strftime(pattern).to_string()
}

/// How far a zone's clocks are ahead of UTC.
pub(crate) fn offset_s(zone: &TimeZone, unix_s: i64) -> i64 {
    zone.to_offset(Timestamp::from_second(unix_s).unwrap_or_default()).seconds().into()
}

pub(crate) fn zone_name(zone: &TimeZone) -> &str {
    zone.iana_name().unwrap_or("UTC")
}

fn bought(row: &HistoryRow) -> Option<u64> {
    Some(row.bought?.most)
}

fn bar_class(row: &HistoryRow) -> &'static str {
    if row.shortage.is_some() {
        "short"
    } else if bought(row) > Some(0) && peak(row) >= bought(row) {
        "full"
    } else {
        "daily"
    }
}

fn format_unless_zero(calls: CallCount) -> Option<String> {
    (calls.count > 0 || !calls.is_exact)
        .then(|| format!("{}{}", calls.count, if calls.is_exact { "" } else { " (not exact)" }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_and_its_callers_are_marked_although_the_use_is_not_known() {
        let calls = v1::HistoryCalls { went_without: 97, lost_license: 4, ..Default::default() };
        let outage = HistoryRow {
            from_unix_s: 60,
            calls: Some(calls),
            without_service_s: Some(30),
            ..Default::default()
        };
        let source = ChartSource {
            feature: "cpa",
            rows: &[HistoryRow::default(), outage],
            step_s: Some(60),
            zone: &TimeZone::get("Asia/Kolkata").unwrap(),
            outages: &[v1::HistoryOutage { from_unix_s: 75, until_unix_s: 105 }],
        };
        let html = source.usage_chart(&[(90, "<b>")]).to_string();
        for expected in [
            r#"class="gap" d="M0 400V0h2V400z""#,
            r#"class="outage" d="M1.25 0H1.75V400H1.25z""#,
            r#"class="without" d="M1 8h1h0""#,
            r#"class="lost" d="M1 22h1h0""#,
            r#"class="event" x="75.00%"><title>&#60;b"#,
            "No service||30s;Lost calls||4 (not exact);Went without||97 (not exact)",
            ">05:31<",
        ] {
            assert!(html.contains(expected), "{expected} in {html}");
        }
    }
}

//! The fields of whole license sets in the forms of orders, and their checks.

use leasehold_office::contracts::written_sets::AutonomySeconds;
use leasehold_office::rejection::Rejection;
use leasehold_office::text::{join, quoted};
use leasehold_pages::{FormField, Input};
use leasehold_types::entitlement::{
    Date, Entitlement, FORMAT, FeatureLine, InvalidEntitlement, LicenseSet, SetKind,
};
use leasehold_types::limits::CONTACT_DAYS_MIN;
use leasehold_types::names::ClusterId;

use super::visit::{Visit, invalid};

/// The fields of a whole set. They begin with the values of `model`.
pub(super) fn set_fields(
    visit: &Visit,
    model: Option<&LicenseSet>,
    starts: &str,
    ends: [FormField; 2],
) -> [FormField; 8] {
    let field = |name, label, initial: fn(&LicenseSet) -> String, input| {
        visit.field(name, label, &model.map(initial).unwrap_or_default(), input)
    };
    let kinds = [
        ("production", "Production"),
        ("backup", "Backup, for outages"),
        ("burst", "Burst, paid by use"),
    ];
    let kinds = Input::Choice(kinds.map(|(kind, label)| (kind.into(), label.into())).into());
    let features = |set: &LicenseSet| {
        set.features.iter().map(|line| format!("{} {}\n", line.feature, line.units)).collect()
    };
    let [contract_end, maintenance_until] = ends;
    [
        field("kind", "Kind", |set| set.kind.to_string(), kinds),
        field("features", "Features and units", features, Input::Lines)
            .with_hint("one on each line, such as: asr.tier1 200"),
        visit.field("starts", "First day", starts, Input::Date),
        contract_end,
        maintenance_until,
        field(
            "covers",
            "Sites that a backup covers, or any",
            |set| join(&set.covers),
            Input::Optional,
        ),
        field("home", "Home site", |set| join(&set.home), Input::Optional).with_hint("optional"),
        field(
            "autonomy_s",
            "Autonomy in seconds, or unlimited",
            |set| join(set.autonomy_s.map(AutonomySeconds)),
            Input::Optional,
        )
        .with_hint("optional"),
    ]
}

/// The fields of a production set with an equal backup set.
pub(super) fn pair_fields(visit: &Visit, is_first: bool, today: Date) -> Vec<FormField> {
    let [name, backup] = if is_first { ["production", "backup"] } else { ["", ""] };
    let [_, features, starts, contract_end, maintenance_until, ..] =
        set_fields(visit, None, &today.to_string(), end_fields(visit, None));
    vec![
        visit.field("name", "Production set's name", name, Input::Required),
        visit.field("backup", "Backup set's name", backup, Input::Required),
        features,
        starts,
        contract_end,
        maintenance_until,
        visit.field("covers", "Sites that the backup covers, or any", "", Input::Required),
    ]
}

pub(super) fn parse_pair(visit: &Visit) -> Result<[LicenseSet; 2], Rejection> {
    let backup = parse_set_of_kind(visit, "backup", SetKind::Backup)?;
    let name = visit.parse("name")?;
    if name == backup.name {
        return Err(invalid("backup", "the two sets need different names"));
    }
    Ok([
        LicenseSet { name, kind: SetKind::Production, covers: Vec::new(), ..backup.clone() },
        backup,
    ])
}

pub(super) fn end_fields(visit: &Visit, model: Option<&LicenseSet>) -> [FormField; 2] {
    let contract_end = join(model.map(|set| set.contract_end));
    let maintenance_until = join(model.map(|set| set.maintenance_until));
    [
        visit.field("contract_end", "Last day", &contract_end, Input::Date),
        visit.field("maintenance_until", "Maintenance until", &maintenance_until, Input::Date),
    ]
}

pub(super) fn parse_set(visit: &Visit, name_field: &str) -> Result<LicenseSet, Rejection> {
    let kind = match visit.fields.text("kind") {
        "production" => SetKind::Production,
        "backup" => SetKind::Backup,
        "burst" => SetKind::Burst,
        _ => return Err(invalid("kind", "expected production, backup or burst")),
    };
    parse_set_of_kind(visit, name_field, kind)
}

fn parse_set_of_kind(
    visit: &Visit,
    name_field: &str,
    kind: SetKind,
) -> Result<LicenseSet, Rejection> {
    let sites = visit.fields.text("covers").split([',', ' ']).filter(|site| !site.is_empty());
    let lines = visit.fields.text("features").lines().filter(|line| !line.trim().is_empty());
    let set = LicenseSet {
        name: visit.parse(name_field)?,
        kind,
        features: lines.map(parse_feature).collect::<Result<_, _>>()?,
        starts: visit.parse("starts")?,
        contract_end: visit.parse("contract_end")?,
        maintenance_until: visit.parse("maintenance_until")?,
        covers: sites
            .map(str::parse)
            .collect::<Result<_, _>>()
            .map_err(|error| invalid("covers", error))?,
        home: visit.has_text("home").then(|| visit.parse("home")).transpose()?,
        autonomy_s: visit
            .has_text("autonomy_s")
            .then(|| visit.parse("autonomy_s").map(|AutonomySeconds(seconds)| seconds))
            .transpose()?,
    };
    check_set(&set)?;
    Ok(set)
}

/// The office checks the set, too, but doesn't know the fields of the form.
fn check_set(set: &LicenseSet) -> Result<(), Rejection> {
    let alone = Entitlement {
        format: FORMAT,
        cluster: ClusterId::default(),
        serial: 1,
        issued: set.starts,
        customer: "any".to_owned(),
        contact_days: CONTACT_DAYS_MIN,
        sets: vec![set.clone()],
    };
    alone.validate().map_err(|error| in_words_of_form(&error))
}

/// Names fields by their labels, and not by the keys of a sets file.
fn in_words_of_form(error: &InvalidEntitlement) -> Rejection {
    use InvalidEntitlement as Invalid;
    match error {
        Invalid::EndBeforeStart { starts, .. } => {
            invalid("contract_end", format!("the last day is before the first day, {starts}"))
        }
        Invalid::BurstWithSites { .. } => invalid(
            "kind",
            "a burst set serves all sites: clear “Sites that a backup covers”, “Home site” and \
             “Autonomy in seconds”",
        ),
        Invalid::BackupWithoutCovers { .. } => invalid(
            "covers",
            "a backup set needs the sites that it covers: type their names, or any",
        ),
        Invalid::ProductionWithCovers { .. } => {
            invalid("covers", "only a backup set covers sites: clear this field, or change “Kind”")
        }
        Invalid::DuplicateCover { site, .. } => invalid("covers", format!("type {site} only once")),
        Invalid::AnyWithOtherSites { .. } => {
            invalid("covers", "type either any, or the names of sites")
        }
        Invalid::HomeIsCovered { site, .. } => invalid(
            "covers",
            format!("a set can't cover its own home: remove {site} here, or from “Home site”"),
        ),
        Invalid::AutonomyWithoutHome { .. } | Invalid::UnlimitedWithoutHome { .. } => invalid(
            "autonomy_s",
            "an autonomy needs a home: fill in “Home site”, or clear this field",
        ),
        Invalid::TimedBackupAutonomy { .. } => {
            invalid("autonomy_s", "a backup set has no timed autonomy: type unlimited, or nothing")
        }
        Invalid::Autonomy { max, .. } => {
            invalid("autonomy_s", format!("expected 1 to {max} seconds, or unlimited"))
        }
        Invalid::NoFeatures { .. } => {
            invalid("features", "type at least one feature with its units")
        }
        Invalid::TooManyFeatures { max, .. } => {
            invalid("features", format!("expected at most {max} features"))
        }
        Invalid::DuplicateFeature { feature, .. } => {
            invalid("features", format!("{feature} is listed twice: add its units up in one line"))
        }
        Invalid::Units { feature, max, .. } => invalid(
            "features",
            format!("{feature} needs 1 to {max} units: to drop the feature, delete its line"),
        ),
        Invalid::Format { .. }
        | Invalid::SerialZero
        | Invalid::CustomerLength { .. }
        | Invalid::CustomerNotPrintable { .. }
        | Invalid::ContactDays { .. }
        | Invalid::TooManySets { .. }
        | Invalid::DuplicateSet { .. } => invalid("sets", error),
    }
}

/// Reads `asr.tier1 200`, also as two cells from a spreadsheet, or with `=` or `:` between them.
fn parse_feature(line: &str) -> Result<FeatureLine, Rejection> {
    let malformed = || {
        let line = quoted(line);
        invalid("features", format!("expected a feature and a whole number in the line {line}"))
    };
    let separators = [' ', '\t', '=', ':'];
    let (feature, units) = line.trim().split_once(separators).ok_or_else(malformed)?;
    Ok(FeatureLine {
        units: units.trim_matches(separators).parse().map_err(|_| malformed())?,
        feature: feature.parse().map_err(|error| invalid("features", error))?,
    })
}

//! The form of each kind of order, and how its fields become an [`OrderRequest`]. A request depends
//! only on the fields, and not on the current sets, so a repeated submit is the same order.

use std::path::Path;
use std::str::FromStr;

use leasehold_office::calendar::today;
use leasehold_office::contracts::issuer::OrderChange;
use leasehold_office::contracts::sets_file::SetsFile;
use leasehold_office::contracts::written_sets::AutonomySeconds;
use leasehold_office::operations::orders::OrderRequest;
use leasehold_office::rejection::{Rejection, RejectionKind, TermConflict};
use leasehold_office::store::sales::Installation;
use leasehold_office::text::{join, quoted};
use leasehold_pages::{FormField, Input};
use leasehold_types::entitlement::{
    Entitlement, FORMAT, FeatureLine, InvalidEntitlement, LicenseSet, SetKind,
};
use leasehold_types::file_text;
use leasehold_types::limits::{CONTACT_DAYS_MIN, ENTITLEMENT_BYTES_MAX};
use leasehold_types::names::ClusterId;

use super::visit::{Visit, invalid, rename_field};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OrderKind {
    NewSet,
    Units,
    Renew,
    RenewAll,
    NextTerm,
    Replace,
    Remove,
    File,
    ContactDays,
    Undo,
    End,
}

/// The field for the units of `asr.tier1` is called `units:asr.tier1`.
const UNITS_PREFIX: &str = "units:";

impl FromStr for OrderKind {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        use OrderKind::{ContactDays, File, NewSet, NextTerm, Remove, Renew, Replace, Units};
        let kinds = [
            NewSet,
            Units,
            Renew,
            Self::RenewAll,
            NextTerm,
            Replace,
            Remove,
            File,
            ContactDays,
            Self::Undo,
            Self::End,
        ];
        kinds
            .into_iter()
            .find(|kind| kind.name_and_label().0 == name)
            .ok_or("there is no such kind of order")
    }
}

impl OrderKind {
    /// The value of `what` in URLs, and the text of the button.
    pub(super) fn name_and_label(self) -> (&'static str, &'static str) {
        match self {
            Self::NewSet => ("new", "New set"),
            Self::Units => ("units", "More or fewer units"),
            Self::Renew => ("renew", "Renew"),
            Self::RenewAll => ("renew-all", "Renew all sets"),
            Self::NextTerm => ("next", "Renew with other units"),
            Self::Replace => ("replace", "Change features or terms"),
            Self::Remove => ("remove", "Remove"),
            Self::File => ("file", "Sets from a file"),
            Self::ContactDays => ("contact", "Days without contact"),
            Self::Undo => ("undo", "Undo an order"),
            Self::End => ("end", "End the installation"),
        }
    }

    pub(super) fn heading_and_help(self, set: &str) -> (String, &'static str) {
        let (_, label) = self.name_and_label();
        let help = match self {
            Self::NewSet => {
                "A set has features with the same dates. It replaces a set with the same name."
            }
            Self::Units => "Type +20 for 20 more units, or -20 for fewer. Later terms change, too.",
            Self::Renew => "The set keeps its units until the new last day.",
            Self::RenewAll => {
                "All sets keep their units until the new last day. A trial that is over stays over."
            }
            Self::NextTerm => "The current term stays in force until the first day of this one.",
            Self::Replace => "This replaces the whole set, so keep the features that stay.",
            Self::Remove => "This takes back the set and its later terms.",
            Self::File => "Each set in the TOML file is added, or replaces the set with its name.",
            Self::ContactDays => "The cluster keeps granting for this long after its last report.",
            Self::Undo => "This new order takes an earlier one back. Both stay in the list.",
            Self::End => "This removes all sets, and voids all codes. Usage is still billed.",
        };
        (if set.is_empty() { label.to_owned() } else { format!("{label}: {set}") }, help)
    }

    pub(super) fn fields(
        self,
        visit: &Visit,
        installation: &Installation,
        sets: &[LicenseSet],
    ) -> anyhow::Result<Vec<FormField>> {
        let today = today()?;
        let name = visit.fields.text("set");
        let mut terms: Vec<_> =
            sets.iter().filter(|set| set.contract_name().as_str() == name).collect();
        terms.sort_by_key(|set| set.starts);
        let missing =
            || RejectionKind::NotFound.of("set", format!("there is no set {}", quoted(name)));
        let last = || terms.last().copied().ok_or_else(missing);
        let current =
            || terms.iter().copied().find(|set| set.contract_end >= today).map_or_else(last, Ok);
        let mut fields = vec![visit.field("reference", "Order reference", "", Input::Required)];
        match self {
            Self::NewSet => {
                let name = if sets.is_empty() { "production" } else { "" };
                fields.push(visit.field("name", "Set's name", name, Input::Required));
                fields.extend(set_fields(visit, None, &today.to_string(), end_fields(visit, None)));
            }
            Self::NextTerm => {
                let starts = last()?.contract_end.add_days(1).unwrap_or(today).to_string();
                fields.extend(set_fields(visit, Some(last()?), &starts, end_fields(visit, None)));
            }
            Self::Replace => {
                let set = current()?;
                fields.extend(set_fields(
                    visit,
                    Some(set),
                    &set.starts.to_string(),
                    end_fields(visit, Some(set)),
                ));
            }
            Self::Units => {
                for FeatureLine { feature, units } in &current()?.features {
                    let name = format!("{UNITS_PREFIX}{feature}");
                    let field = visit.field(&name, &feature.to_string(), "", Input::Optional);
                    fields.push(field.with_hint(&format!("has {units}")));
                }
            }
            Self::Renew => fields.extend(end_fields(visit, Some(last()?))),
            Self::RenewAll => fields.extend(end_fields(visit, None)),
            Self::Remove | Self::End => {}
            Self::Undo => fields.push(visit.field("undo", "Order to undo", "", Input::Required)),
            // A browser can't be given a file back, so the person corrects its text.
            Self::File => fields.push(match sets_text(visit) {
                Ok(text) => FormField::new("sets", "Text of the sets file", &text, Input::Lines),
                Err(_) => FormField::new("file", "Sets file", "", Input::File),
            }),
            Self::ContactDays => {
                let days = installation.contact_days.to_string();
                fields.push(visit.field(
                    "contact_days",
                    "Days without contact",
                    &days,
                    Input::Required,
                ));
            }
        }
        Ok(fields)
    }

    pub(super) fn request(self, visit: &Visit) -> Result<OrderRequest, Rejection> {
        let mut contact_days = None;
        let mut customer = None;
        let changes = match self {
            Self::NewSet => vec![OrderChange::Put(parse_set(visit, "name")?)],
            Self::NextTerm | Self::Replace => vec![OrderChange::Put(parse_set(visit, "set")?)],
            Self::Units => parse_units(visit)?,
            Self::Renew => vec![OrderChange::Renew {
                set: visit.parse("set")?,
                contract_end: Some(visit.parse("contract_end")?),
                maintenance_until: Some(visit.parse("maintenance_until")?),
            }],
            Self::RenewAll => vec![OrderChange::RenewAll {
                contract_end: Some(visit.parse("contract_end")?),
                maintenance_until: Some(visit.parse("maintenance_until")?),
            }],
            Self::Undo => vec![OrderChange::Undo(visit.fields.text("undo").to_owned())],
            Self::End => vec![OrderChange::End],
            Self::Remove => vec![OrderChange::Remove(visit.parse("set")?)],
            Self::File => {
                let file = sets_file(visit)?;
                contact_days = file.contact_days;
                customer = file.customer;
                file.sets.into_iter().map(OrderChange::Put).collect()
            }
            Self::ContactDays => {
                contact_days = Some(visit.number("contact_days")?);
                Vec::new()
            }
        };
        let reference = visit.fields.text("reference").to_owned();
        Ok(OrderRequest { reference, changes, contact_days, customer })
    }
}

/// Moves the office's rejection of units or dates to its field, and names the control that helps.
pub(super) fn locate_rejection(mut error: anyhow::Error, request: &OrderRequest) -> anyhow::Error {
    let Some(rejection) = error.downcast_mut::<Rejection>() else { return error };
    let [replace, next_term, remove] = [OrderKind::Replace, OrderKind::NextTerm, OrderKind::Remove]
        .map(|kind| kind.name_and_label().1);
    let conflict = rejection.term_conflict.clone();
    if let Some(conflict) = &conflict {
        let advice = match conflict {
            TermConflict::Units(_) => format!(
                "To change one term or to drop a feature, use “{replace}” for the current term, or \
                 “{next_term}” for a later one. To drop the whole set, use “{remove}”"
            ),
            TermConflict::EndBeforeStart => {
                format!("Type a later day. To shorten the current term, use “{replace}”")
            }
        };
        rejection.message = format!("{}. {advice}", rejection.message);
    }
    let changed = match (&conflict, &request.changes[..]) {
        (Some(TermConflict::Units(feature)), _) | (_, [OrderChange::Units { feature, .. }]) => {
            Some(feature)
        }
        _ => None,
    };
    match changed {
        Some(feature) => rename_field(error, "units", &format!("{UNITS_PREFIX}{feature}")),
        None => rename_field(error, "renew", "contract_end"),
    }
}

pub(super) fn sets_file(visit: &Visit) -> Result<SetsFile, Rejection> {
    SetsFile::parse(Path::new("the file"), &sets_text(visit)?)
        .map_err(|error| invalid("sets", error))
}

fn sets_text(visit: &Visit) -> Result<String, Rejection> {
    let fields = &visit.fields;
    let bytes = if fields.has("sets") { fields.text("sets").into() } else { fields.file("file") };
    if !(1..=ENTITLEMENT_BYTES_MAX).contains(&bytes.len()) {
        let expected =
            format!("expected a TOML file of at most {} MiB", ENTITLEMENT_BYTES_MAX >> 20);
        return Err(invalid("file", expected));
    }
    file_text::decode(&bytes).map_err(|error| invalid("file", error))
}

/// The fields of a whole set. They begin with the values of `model`.
fn set_fields(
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

fn end_fields(visit: &Visit, model: Option<&LicenseSet>) -> [FormField; 2] {
    let contract_end = join(model.map(|set| set.contract_end));
    let maintenance_until = join(model.map(|set| set.maintenance_until));
    [
        visit.field("contract_end", "Last day", &contract_end, Input::Date),
        visit.field("maintenance_until", "Maintenance until", &maintenance_until, Input::Date),
    ]
}

fn parse_set(visit: &Visit, name_field: &str) -> Result<LicenseSet, Rejection> {
    let kind = match visit.fields.text("kind") {
        "production" => SetKind::Production,
        "backup" => SetKind::Backup,
        "burst" => SetKind::Burst,
        _ => return Err(invalid("kind", "expected production, backup or burst")),
    };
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

fn parse_units(visit: &Visit) -> Result<Vec<OrderChange>, Rejection> {
    let mut changes = Vec::new();
    for (name, _) in visit.fields.fields_except(&[]) {
        let text = visit.fields.text(&name);
        let Some(feature) = name.strip_prefix(UNITS_PREFIX) else { continue };
        if ["", "0"].contains(&text) {
            continue;
        }
        // Without its sign, a number could also mean the new total.
        let delta = text.parse().ok().filter(|_| text.starts_with(['+', '-']));
        changes.push(OrderChange::Units {
            set: visit.parse("set")?,
            feature: feature.parse().map_err(|error| invalid(&name, error))?,
            delta: delta.ok_or_else(|| {
                invalid(&name, "expected a sign and a number, such as +20 or -20")
            })?,
        });
    }
    if changes.is_empty() {
        return Err(invalid("units", "type a change for at least one feature"));
    }
    Ok(changes)
}

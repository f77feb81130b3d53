//! The form of each kind of order, and how its fields become an [`OrderRequest`]. A request depends
//! only on the fields, and not on the current sets, so a repeated submit is the same order.

use std::path::Path;
use std::str::FromStr;

use leasehold_office::calendar::today;
use leasehold_office::contracts::issuer::OrderChange;
use leasehold_office::contracts::renewals::{Contract, RenewalOfAll};
use leasehold_office::contracts::sets_file::SetsFile;
use leasehold_office::contracts::undo::undone_references;
use leasehold_office::operations::orders::OrderRequest;
use leasehold_office::rejection::{Rejection, RejectionKind, TermConflict};
use leasehold_office::store::sales::Installation;
use leasehold_office::text::{join, quoted};
use leasehold_pages::{FormField, Input};
use leasehold_types::entitlement::{Date, FeatureLine, LicenseSet};
use leasehold_types::file_text;
use leasehold_types::limits::ENTITLEMENT_BYTES_MAX;

use super::set_forms::{end_fields, pair_fields, parse_pair, parse_set, set_fields};
use super::visit::{Visit, invalid, rename_field};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OrderKind {
    /// A production set, with an equal backup set.
    Pair,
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
/// The field `contract:trial` says whether a renewal of all sets means `trial`.
const CONTRACT_PREFIX: &str = "contract:";

impl FromStr for OrderKind {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        use OrderKind::{ContactDays, File, NewSet, NextTerm, Remove, Renew, Replace, Units};
        let kinds = [
            Self::Pair,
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
            Self::Pair => ("pair", "Production and backup set"),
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
            Self::Pair => {
                "Both sets get the same units and dates. They replace sets with the same names. With two data \
                 centers, the customer gives each its home."
            }
            Self::NewSet => {
                "A set has features with the same dates. It replaces a set with the same name."
            }
            Self::Units => "Type +20 for 20 more units, or -20 for fewer. Later terms change, too.",
            Self::Renew => "The set keeps its units until the new last day.",
            Self::RenewAll => {
                "Each contract that you renew keeps its units until the new last day. For a trial, choose “Leave as it is”."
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

    pub(super) async fn fields(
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
            Self::Pair => fields.extend(pair_fields(visit, sets.is_empty(), today)),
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
            Self::RenewAll => {
                fields.extend(end_fields(visit, None));
                fields.extend(contract_fields(visit, sets, today));
            }
            Self::Remove | Self::End => {}
            Self::Undo => fields.push(undo_field(visit, installation).await?),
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
            Self::Pair => parse_pair(visit)?.map(OrderChange::Put).into(),
            Self::NewSet => vec![OrderChange::Put(parse_set(visit, "name")?)],
            Self::NextTerm | Self::Replace => vec![OrderChange::Put(parse_set(visit, "set")?)],
            Self::Units => parse_units(visit)?,
            Self::Renew => vec![OrderChange::Renew {
                set: visit.parse("set")?,
                contract_end: Some(visit.parse("contract_end")?),
                maintenance_until: Some(visit.parse("maintenance_until")?),
            }],
            Self::RenewAll => vec![OrderChange::RenewAll(parse_renewal(visit)?)],
            Self::Undo => vec![OrderChange::Undo(parse_undone(visit)?)],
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
            TermConflict::Undecided(contract) => {
                rejection.field = format!("{CONTRACT_PREFIX}{contract}");
                return error;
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

/// A contract that is in doubt has no default.
fn contract_fields(visit: &Visit, sets: &[LicenseSet], today: Date) -> Vec<FormField> {
    // The day is not typed yet, so any contract may be extended.
    let last_day = sets.iter().map(|set| set.contract_end).fold(today, Date::max);
    let field = |contract: Contract<'_>| {
        let doubt = contract.doubt(sets, today, last_day.add_days(1).unwrap_or(last_day));
        let renew = if doubt.is_some() {
            &[("", "Choose…"), ("also", "Renew")][..]
        } else {
            &[("", "Renew")]
        };
        let choices = renew.iter().chain(&[("except", "Leave as it is")]);
        let choices = choices.map(|(value, label)| (value.to_string(), label.to_string()));
        let name = format!("{CONTRACT_PREFIX}{}", contract.name);
        let label = format!("Contract {}", contract.name);
        visit.field(&name, &label, "", Input::Choice(choices.collect())).with_hint(&join(doubt))
    };
    Contract::all(sets).into_iter().map(field).collect()
}

fn parse_renewal(visit: &Visit) -> Result<RenewalOfAll, Rejection> {
    let fields = visit.fields.fields_except(&[]);
    let contracts = |choice: &str| {
        let chosen = fields.iter().filter(|(_, value)| value == choice);
        let names = chosen.filter_map(|(field, _)| field.strip_prefix(CONTRACT_PREFIX));
        names.map(str::parse).collect::<Result<_, _>>().map_err(|error| invalid("renew_all", error))
    };
    Ok(RenewalOfAll {
        contract_end: Some(visit.parse("contract_end")?),
        maintenance_until: Some(visit.parse("maintenance_until")?),
        also: contracts("also")?,
        except: contracts("except")?,
    })
}

/// Lists the standing orders, the newest first.
async fn undo_field(visit: &Visit, installation: &Installation) -> anyhow::Result<FormField> {
    const LABEL_CHARACTERS_MAX: usize = 80;
    let orders = visit.office.orders(installation.id).await?;
    let undone = undone_references(&orders);
    let mut choices = vec![(String::new(), "Choose…".to_owned())];
    for order in orders.iter().rev().filter(|order| !undone.contains(&*order.reference)) {
        let mut label = format!("{}: {}", order.reference, order.describe()?);
        if let Some((end, _)) = label.char_indices().nth(LABEL_CHARACTERS_MAX) {
            label.replace_range(end.., "…");
        }
        choices.push((order.reference.clone(), label));
    }
    Ok(visit.field("undo", "Order to undo", "", Input::Choice(choices)))
}

/// Keeps the spaces around the reference, by which two stored ones may differ.
fn parse_undone(visit: &Visit) -> Result<String, Rejection> {
    let mut fields = visit.fields.fields_except(&[]).into_iter();
    let chosen = fields.find(|(name, text)| name == "undo" && !text.is_empty());
    chosen.map(|(_, reference)| reference).ok_or_else(|| invalid("undo", "choose an order"))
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

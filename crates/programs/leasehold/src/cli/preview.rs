//! The output of `--dry-run`. The node computes the preview, and the dashboard shows the same one.

use leasehold_display::{describe_omitted_rows, format_table, preview_tables};
use leasehold_wire::v1;
use leasehold_wire::v1::preview_change_request::Change;
use serde::Serialize;

use super::print::{Code, Effect, non_empty, print_notice, print_risks};
use super::{AdminTarget, Failure, Output};

pub(super) const DRY_RUN_LINE: &str = "nothing was changed: this was a dry run\n";

#[derive(Debug, Default, Serialize)]
pub(super) struct PreviewOutput {
    verdict: String,
    /// Whether callers who get a feature now would be denied.
    harmful: bool,
    capacities: Vec<CapacityRow>,
    differences: Vec<DifferenceRow>,
    /// How many rows the two lists lack.
    omitted: u64,
    #[serde(skip)]
    was_so: bool,
    #[serde(skip)]
    text: String,
}

/// The units of a feature that a site may grant.
#[derive(Debug, Serialize)]
struct CapacityRow {
    site: String,
    feature: String,
    before: u64,
    after: u64,
}

#[derive(Debug, Serialize)]
struct DifferenceRow {
    subject: String,
    property: String,
    before: Option<String>,
    after: Option<String>,
}

#[derive(Debug, Serialize)]
struct DryRunOutput {
    preview: PreviewOutput,
    /// Only for a drain or a placement: which sites would gain or lose the use of which sets.
    #[serde(skip_serializing_if = "Option::is_none")]
    changes: Option<Vec<SetAccessChange>>,
}

#[derive(Debug, Serialize)]
struct SetAccessChange {
    site: String,
    set: String,
    /// Whether the site could use the set's units after the change.
    may_draw: bool,
}

fn request(change: Change) -> v1::PreviewChangeRequest {
    v1::PreviewChangeRequest { change: Some(change) }
}

/// Prints what `change` would do.
pub(super) async fn dry_run(
    target: &AdminTarget,
    change: Change,
    output: Output,
) -> Result<(), Failure> {
    let preview = target.call(target.failover().preview_change(request(change))).await?.preview;
    print_risks(preview.as_ref().map_or(&[], |preview| &preview.warnings));
    print(preview, None, output)
}

/// Before a change is made, says what it will cost. A change that has no preview fails by itself, or goes ahead.
pub(super) async fn warn(target: &AdminTarget, change: Change) {
    let response = target.call(target.failover().preview_change(request(change))).await;
    let preview = response.ok().and_then(|response| response.preview).unwrap_or_default();
    if preview.is_harmful {
        print_notice(Code::Risk, &preview.verdict);
    }
    print_risks(&preview.warnings);
}

pub(super) fn print(
    preview: Option<v1::Preview>,
    changes: Option<Vec<v1::DrawChange>>,
    output: Output,
) -> Result<(), Failure> {
    let row = |v1::DrawChange { site, set, may_draw }| SetAccessChange { site, set, may_draw };
    let result = DryRunOutput {
        preview: preview.map_or_default(PreviewOutput::from),
        changes: changes.map(|changes| changes.into_iter().map(row).collect()),
    };
    output.print_change(result.preview.effect(), &result, |result| {
        let rows =
            result.changes.iter().flatten().map(|SetAccessChange { site, set, may_draw }| {
                format!(
                    "site {site} could {}use units of set {set}\n",
                    if *may_draw { "" } else { "no longer " }
                )
            });
        result.preview.text() + &rows.collect::<String>() + DRY_RUN_LINE
    })
}

impl From<v1::Preview> for PreviewOutput {
    fn from(preview: v1::Preview) -> Self {
        let verdict = non_empty(preview.verdict.clone()).map(|verdict| verdict + "\n");
        let tables = preview_tables(&preview).map(|table| format_table(&table));
        let omitted = describe_omitted_rows(&preview).map(|note| note + "\n");
        let text =
            verdict.into_iter().chain(tables).chain(omitted).map(|part| part + "\n").collect();
        let v1::Preview {
            verdict,
            is_harmful: harmful,
            was_so,
            capacities,
            differences,
            omitted,
            ..
        } = preview;
        let capacities =
            capacities.into_iter().map(|v1::CapacityChange { site, feature, before, after }| {
                CapacityRow { site, feature, before, after }
            });
        let differences =
            differences.into_iter().map(|v1::Difference { subject, property, before, after }| {
                DifferenceRow {
                    subject,
                    property,
                    before: non_empty(before),
                    after: non_empty(after),
                }
            });
        Self {
            verdict,
            harmful,
            capacities: capacities.collect(),
            differences: differences.collect(),
            omitted,
            was_so,
            text,
        }
    }
}

impl PreviewOutput {
    pub(super) fn effect(&self) -> Effect {
        Effect::new(!self.was_so, true)
    }

    /// The verdict and the tables, each followed by an empty line.
    pub(super) fn text(&self) -> String {
        self.text.clone()
    }
}

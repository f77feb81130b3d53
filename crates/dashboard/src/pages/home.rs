//! The dashboard's home page. It shows the problems that need an operator (*concerns*), the key
//! figures of the cluster, and the features that are closest to running out of license units.

use leasehold_display::{describe_caller_window, format_rough_duration};
use leasehold_pages::{Block, Cell, Page, Section};
use leasehold_proto::v1;

use super::{PageContext, features, inexact_count_note, nodes};
use crate::view::calls_cell;
use crate::{callers, concerns};

/// More concerns would hide the rest of the page. The worst ones come first.
const MAX_CONCERNS_SHOWN: usize = 20;
const MAX_FEATURES_SHOWN: usize = 8;

pub(super) async fn page(context: &PageContext) -> Page {
    let mut concerns = concerns::collect_all(context);
    let omitted = concerns.len().saturating_sub(MAX_CONCERNS_SHOWN);
    concerns.truncate(MAX_CONCERNS_SHOWN);
    // Other concerns must not push an outage off the page.
    concerns.extend(callers::outage_concerns(context));
    let mut concern_blocks = vec![match concerns.len() {
        0 => Block::text("Nothing needs you."),
        _ => Block::Concerns(concerns),
    }];
    if omitted > 0 {
        concern_blocks.push(Block::text(format!("There are {omitted} more. See the other pages.")));
    }
    let mut most_utilized = features::features_table(context);
    most_utilized.rows.truncate(MAX_FEATURES_SHOWN);
    let most_utilized = features::with_last_day_peaks(context, most_utilized).await;
    let sections = [
        Section::new("Needs you", concern_blocks),
        callers_section(&context.overview.callers),
        Section::new(
            "Now",
            [key_figures(context), nodes::sites_table(context), Block::command("status")],
        ),
        Section::new("Tightest features", [most_utilized]),
    ];
    Page::new("Overview", sections)
}

fn callers_section(callers: &v1::CallerStatus) -> Section {
    // If the condition is unknown, the counts are missing, or are of an earlier time.
    let known = (callers.condition() != v1::CallerCondition::Unknown).then_some(callers);
    let lost_calls = known.and_then(|known| known.lost_license);
    let went_without = known.and_then(|known| known.went_without);
    let facts = Block::Facts(vec![
        ("Lost calls", lost_calls.map(calls_cell).into()),
        ("Went without", went_without.map(calls_cell).into()),
        ("Checkouts granted", known.map(|known| known.granted).into()),
    ]);
    let note = inexact_count_note(lost_calls.into_iter().chain(went_without));
    let heading = format!("Callers {}", describe_caller_window(callers));
    Section::new(heading, [facts].into_iter().chain(note))
}

fn key_figures(context: &PageContext) -> Block {
    let overview = &context.overview;
    let features = || overview.features.values();
    let sum =
        |numbers: &mut dyn Iterator<Item = u64>| Cell::from(numbers.fold(0, u64::saturating_add));
    let live_nodes = overview.nodes().filter(|node| node.lease() == v1::LeaseState::Live).count();
    let cloud = &overview.cloud;
    // The cluster stops granting licenses if it can't reach the vendor for too long. This deadline
    // applies only after the first entitlement (the vendor's list of licenses) is installed.
    let has_contact_deadline =
        !matches!(cloud.contact(), v1::ContactState::NotCounted | v1::ContactState::Unspecified);
    let contact_time_left = has_contact_deadline.then(|| {
        format_rough_duration(cloud.contact_limit_ms.saturating_sub(cloud.contact_age_ms))
    });
    Block::Facts(vec![
        ("Running checkouts", sum(&mut overview.status.sites.iter().map(|site| site.checkouts))),
        ("Units in use", sum(&mut features().map(|feature| feature.in_use))),
        ("Units waited for", sum(&mut features().map(|feature| feature.waiting)).warn_if_any()),
        // Frozen units belonged to a failed node, and are not free yet.
        ("Units frozen", sum(&mut features().map(|feature| feature.frozen)).warn_if_any()),
        ("Live nodes", format!("{live_nodes} of {}", overview.nodes().count()).into()),
        ("Time left to reach the vendor", contact_time_left.into()),
    ])
}

//! The overview: what needs a person, and the figures that matter most.

use leasehold_display::format_rough_duration;
use leasehold_proto::v1;

use super::{PageContext, features, nodes};
use crate::concerns;
use crate::view::{Block, Cell, Page, Section};

/// More would hide the rest of the page. The worst ones come first.
const MAX_CONCERNS_SHOWN: usize = 20;
const MAX_FEATURES_SHOWN: usize = 8;

pub(super) async fn page(context: &PageContext) -> Page {
    let mut concerns = concerns::collect_all(context).await;
    let more = concerns.len().saturating_sub(MAX_CONCERNS_SHOWN);
    concerns.truncate(MAX_CONCERNS_SHOWN);
    let mut needs = vec![match concerns.len() {
        0 => Block::text("Nothing needs you."),
        _ => Block::Concerns(concerns),
    }];
    needs.extend(
        (more > 0).then(|| Block::text(format!("There are {more} more. See the other pages."))),
    );
    let mut tightest = features::features_table(context);
    tightest.rows.truncate(MAX_FEATURES_SHOWN);
    let tightest = features::with_last_day_peaks(context, tightest).await;
    let sections = [
        Section::new("Needs you", needs),
        Section::new(
            "Now",
            [key_figures(context), nodes::sites_table(context), Block::command("status")],
        ),
        Section::new("Tightest features", [tightest]),
    ];
    Page::new("Overview", sections)
}

fn key_figures(context: &PageContext) -> Block {
    let overview = &context.overview;
    let features = || overview.features.values();
    let sum =
        |numbers: &mut dyn Iterator<Item = u64>| Cell::from(numbers.fold(0, u64::saturating_add));
    let live = overview.nodes().filter(|node| node.lease() == v1::LeaseState::Live).count();
    let cloud = &overview.cloud;
    let is_counted =
        !matches!(cloud.contact(), v1::ContactState::NotCounted | v1::ContactState::Unspecified);
    let left = is_counted.then(|| {
        format_rough_duration(cloud.contact_limit_ms.saturating_sub(cloud.contact_age_ms))
    });
    Block::Facts(vec![
        ("Running checkouts", sum(&mut overview.status.sites.iter().map(|site| site.checkouts))),
        ("Units in use", sum(&mut features().map(|it| it.in_use))),
        ("Units waited for", sum(&mut features().map(|it| it.waiting)).warn_if_any()),
        ("Units frozen", sum(&mut features().map(|it| it.frozen)).warn_if_any()),
        ("Live nodes", format!("{live} of {}", overview.nodes().count()).into()),
        ("Time left to reach the vendor", left.into()),
    ])
}

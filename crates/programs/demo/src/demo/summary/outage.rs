//! How the kill of one node affected the demo's engines.

use leasehold_local_cluster::engines::GrantedCheckout;
use serde::Serialize;

use super::sorted;
use crate::demo::SITES;
use crate::demo::draws::Draw;
use crate::demo::timeline::NodeOutage;

/// The effect of killing a node.
#[derive(Clone, Debug, Serialize)]
pub struct OutageSummary {
    #[serde(flatten)]
    pub outage: NodeOutage,
    /// By how many units the use at the other sites' nodes grew after the kill.
    pub units_moved: u64,
    /// The longest time without a new checkout at the other sites, from the kill until the node was
    /// started again.
    pub pause_elsewhere_ms: u64,
    /// The longest time without a new checkout at the other sites, in an equally long span before
    /// the kill.
    pub pause_before_ms: u64,
    /// Time from the kill to the first new checkout by the site's own engines. `null` if there was
    /// none.
    pub first_checkout_ms: Option<u64>,
    /// Time from the kill to the first draw by another node. `null` if there was none.
    pub first_draw_ms: Option<u64>,
}

impl OutageSummary {
    /// Works out from all checkouts and draws how one outage affected the engines.
    pub(super) fn from_outage(
        outage: NodeOutage,
        granted: &[GrantedCheckout],
        draws: &[Draw],
    ) -> Self {
        let NodeOutage { site, killed_ms, started_ms, .. } = outage;
        let grants_elsewhere = sorted(
            granted
                .iter()
                .filter(|checkout| checkout.site != SITES[site])
                .map(|checkout| checkout.granted_ms),
        );
        let grants_to_own_engines = granted
            .iter()
            .filter(|checkout| checkout.site == SITES[site] && checkout.asked_ms > killed_ms);
        let draws_during_outage = draws
            .iter()
            .filter(|draw| draw.at_a_kill && (killed_ms..=started_ms).contains(&draw.asked_ms));
        // The engines may have run for less than the downtime before the kill.
        let first_grant_ms = grants_elsewhere.first().map_or(0, |at_ms| killed_ms.min(*at_ms));
        Self {
            units_moved: outage.most_in_use_elsewhere.saturating_sub(outage.units_in_use_elsewhere),
            pause_elsewhere_ms: longest_pause(&grants_elsewhere, killed_ms, started_ms),
            pause_before_ms: longest_pause(
                &grants_elsewhere,
                killed_ms.saturating_sub(outage.downtime_ms()).max(first_grant_ms),
                killed_ms,
            ),
            first_checkout_ms: grants_to_own_engines
                .map(|checkout| checkout.granted_ms - killed_ms)
                .min(),
            first_draw_ms: draws_during_outage
                .map(|draw| draw.asked_ms - killed_ms + draw.took_ms)
                .min(),
            outage,
        }
    }

    /// Whether service continued after the kill: the site's own engines got a new checkout, and
    /// another node could draw units.
    pub(super) fn is_good(&self) -> bool {
        self.first_checkout_ms.is_some() && self.first_draw_ms.is_some()
    }

    pub(super) fn role(&self) -> &'static str {
        if self.outage.was_leader { "leader" } else { "follower" }
    }
}

/// Returns the longest time without an event between `from_ms` and `until_ms`. `times` are sorted.
fn longest_pause(times: &[u64], from_ms: u64, until_ms: u64) -> u64 {
    let within = times.iter().copied().filter(|at_ms| (from_ms..until_ms).contains(at_ms));
    let ends = within.chain(std::iter::once(until_ms));
    let mut longest = 0;
    let mut last_ms = from_ms;
    for at_ms in ends {
        longest = longest.max(at_ms - last_ms);
        last_ms = at_ms;
    }
    longest
}

//! Each harm to callers pages, whatever else is going on, and ordinary work does not. Nodes, Prometheus
//! and Alertmanager run with their shipped timings, so these tests run only with `make slow T=alerts`.

mod background;
mod fleet;
mod harm;
mod on_call;
mod ordinary_work;

use std::time::{Duration, Instant};

use background::Background;
use fleet::Fleet;
use harm::Harm;
use leasehold_clock::Clock;
use leasehold_cluster_tests::surroundings::rerun_in_own_namespaces;
use leasehold_cluster_tests::{run_command, sleep_for, wait_until};
use on_call::OnCall;

const FEATURE: &str = "asr.tier1";
const UNITS: u64 = 40;
/// A page resolves 5 minutes after the last harm.
const TIMEOUT: Duration = Duration::from_mins(8);
const PAGE_WITHIN: Duration = Duration::from_mins(2);
/// Longer than the minute for which one harmed call keeps the status red.
const HARM_LASTS: Duration = Duration::from_secs(100);
const LOOK_INTERVAL: Duration = Duration::from_secs(10);

macro_rules! table {
    ($($name:ident: $harm:ident, $background:ident;)+) => {$(
        #[tokio::test(flavor = "multi_thread")]
        #[ignore = "takes minutes: make slow T=alerts"]
        async fn $name() {
            if rerun_in_own_namespaces(concat!("paging::", stringify!($name))) {
                Box::pin(expect_page(Harm::$harm, Background::$background)).await;
            }
        }
    )+};
}

table! {
    a_blocked_port_pages: BlockedPort, None;
    an_expired_fleet_pages: ExpiredFleet, None;
    a_dead_cluster_pages: DeadCluster, None;
    a_wrong_policy_pages: WrongPolicy, None;
    no_units_page_beside_a_silent_follower: NoUnits, SilentFollower;
    a_revoked_fleet_pages_beside_a_silent_follower: RevokedFleet, SilentFollower;
    a_blocked_port_pages_beside_a_silent_former_leader: BlockedPort, SilentLeader;
    an_ended_contract_pages_beside_a_silent_former_leader: EndedContract, SilentLeader;
    no_quorum_pages_beside_a_drained_site: NoQuorum, DrainedSite;
    a_revoked_fleet_pages_beside_a_drained_site: RevokedFleet, DrainedSite;
    no_units_page_beside_another_page: NoUnits, LockedOutLab;
    a_blocked_port_pages_beside_another_page: BlockedPort, LockedOutLab;
    no_units_page_at_two_sites_without_a_leader: NoUnits, TwoSitesWithoutLeader;
    a_blocked_port_pages_at_two_sites_without_a_leader: BlockedPort, TwoSitesWithoutLeader;
}

/// The harm begins when the first engine goes without a license, by its own record.
async fn expect_page(harm: Harm, background: Background) {
    run_command("ip link set lo up").unwrap();
    let mut on_call = OnCall::start(background.sites()).await;
    background.establish(&mut on_call).await;
    harm.prepare(&mut on_call.cluster).await;
    let mut fleet = Fleet::start(&mut on_call.cluster, harm.tenant()).await;
    fleet.wait_until_served(30).await;
    assert_eq!((fleet.denied(), on_call.pages()), (0, Vec::new()), "before the harm");

    harm.inflict(&mut on_call, &mut fleet).await;
    let began_ms =
        wait_until("a caller is harmed", TIMEOUT, async || fleet.first_denied_ms()).await;
    let harmed_for = || Duration::from_millis(Clock::Steady.now() - began_ms);
    let time_left = PAGE_WITHIN.saturating_sub(harmed_for());
    let page = wait_until("a page", time_left, async || on_call.pages().into_iter().next()).await;
    println!("| {harm:?} | {background:?} | {:.0?} | {page} |", harmed_for());

    let paged_at = Instant::now();
    while paged_at.elapsed() < HARM_LASTS {
        let denied = fleet.denied();
        sleep_for(LOOK_INTERVAL).await;
        assert!(fleet.denied() > denied, "the harm has ended");
        assert!(on_call.is_paging().await, "{page} has ended");
        if harm != Harm::DeadCluster {
            on_call.assert_not_green().await;
        }
    }
    let pages = on_call.pages().join("\n");
    let cause = if background == Background::TwoSitesWithoutLeader { "" } else { harm.cause() };
    assert!(pages.contains(cause), "{pages}");

    if background == Background::None {
        harm.repair(&mut on_call.cluster).await;
        fleet.wait_until_served(10).await;
        wait_until("the page resolves", TIMEOUT, async || on_call.is_resolved().then_some(()))
            .await;
    }
    println!("{}", on_call.pages().join("\n"));
}

//! Two texts of `leasehold demo`: the announcement of what will happen, and the commands that the
//! user can try if the nodes keep running after the summary.

use std::fmt::Write;
use std::time::Duration;

use super::cluster::Cluster;
use super::{Plan, SITES, console, engines, timeline};

/// Time that the demo needs before the engines begin, and for the final check.
const SETUP_OVERHEAD: Duration = Duration::from_secs(6);

/// Returns the text that the demo prints before it starts the nodes.
pub(super) fn announcement(plan: &Plan) -> String {
    let [follower_killed_at, leader_killed_at] = timeline::kill_times(plan.traffic);
    let estimated_s = (timeline::estimated_duration(plan.traffic) + SETUP_OVERHEAD).as_secs();
    let latency_line = plan.round_trip.map_or(String::new(), |round_trip| {
        format!(
            "\x20 * Proxies delay the traffic between sites: a round trip takes {} ms.\n",
            round_trip.as_millis()
        )
    });
    format!(
        "Leasehold demo: about {estimated_s} s, on this machine alone. Ctrl-C ends it.\n\
         \x20 * The sites {} have one license server each.\n{latency_line}\
         \x20 * {} engines make phone calls of {} to {} s, and each call needs licenses.\n\
         \x20 * They use 70, 90 and 100 % of the licenses of three recognizers. A fourth has too few.\n\
         \x20 * After {} s a site dies, which activates a backup set. After {} s the leader dies.\n\
         \x20 * The verdict comes from the engines' own records.\n",
        SITES.join(", "),
        plan.engines,
        engines::MIN_CALL_DURATION.as_secs(),
        engines::MAX_CALL_DURATION.as_secs(),
        follower_killed_at.as_secs(),
        leader_killed_at.as_secs(),
    )
}

/// Returns commands to try while the nodes keep running.
pub(super) fn suggested_commands(plan: &Plan, cluster: &Cluster, dashboard: &str) -> String {
    let program = plan.program.display();
    let admin = cluster.admin_certificate();
    let mut text = String::from(
        "The customer has bought spare units. The engines keep calling these nodes:\n\n",
    );
    for (index, node) in cluster.nodes().iter().enumerate() {
        let pid = cluster.process_id(index).map_or("-".to_owned(), |id| id.to_string());
        // Writing to a string does not fail.
        let _ = writeln!(
            text,
            "  {:<10} process {pid}, engines {}, operators {}, http://{}",
            node.name, node.ports.engines, node.ports.admin, node.ports.http
        );
    }
    let [east, west, ..] = cluster.nodes() else { return text };
    let _ = write!(
        text,
        "\nThe dashboard: {dashboard}\n\
         The vendor's key, for engines that verify it: {}\n\n\
         To try, in another terminal:\n\n\
         export LEASEHOLD_CA={}\n\
         export LEASEHOLD_CERT={}\n\
         export LEASEHOLD_KEY={}\n\
         {program} status --admin {}\n\
         {program} set list --admin {}\n\
         {program} history --admin {}\n\
         {program} events --follow --admin {}\n\
         {program} checkout asr.tier1 tts.emma=2 --engines {}\n\
         curl http://{}/metrics\n\n\
         The logs of the nodes are in {}. Ctrl-C here stops the nodes and deletes their files.\n\n{}",
        cluster.vendor.root_key_path().display(),
        admin.ca.display(),
        admin.certificate.display(),
        admin.key.display(),
        east.ports.admin,
        west.ports.admin,
        west.ports.admin,
        east.ports.admin,
        west.ports.engines,
        east.ports.http,
        cluster.directory().display(),
        console::HELP
    );
    text
}

//! Authorization of requests between nodes. The tests pose as a member of their own cluster, with
//! its certificate and the ids from its data directory, and send requests that a correct node would
//! not send. The receiver must reject them, and no election may follow.

use crate::strangers::channel;
use std::time::Duration;

use leasehold_cluster_tests::{Cluster, ClusterSettings, NodeLayout, fetch_metric, wait_until};
use leasehold_consensus::testing::max_term_vote_request;
use leasehold_ledger::id::{ClusterId, NodeId};
use leasehold_local_cluster::ca::{CertificateAuthority, CertificateSubject, ValidityPeriod};
use leasehold_transport::Identity;
use leasehold_wire::internal::v1 as internal;
use leasehold_wire::internal::v1::membership_client::MembershipClient;
use leasehold_wire::internal::v1::raft_client::RaftClient;
use tonic::Code;
use tonic::transport::{Certificate, ClientTlsConfig};

const ENTITLED: [(&str, u64); 1] = [("asr.tier1", 10)];
const TIMEOUT: Duration = Duration::from_secs(30);

/// No election can follow the highest term, so a vote in that term would stop every node for good.
/// And a certificate from a trusted CA must not be enough to vote or join, if it is for another
/// cluster.
#[tokio::test(flavor = "multi_thread")]
async fn a_vote_in_the_highest_term_and_a_certificate_of_another_cluster_are_refused() {
    let mut cluster = Cluster::prepare(ClusterSettings::quick());
    let ca = CertificateAuthority::create("Own", ValidityPeriod::days(1)).unwrap();
    let ca_file = cluster.path("certs").join("ca.pem");
    let trusted_cas = std::fs::read_to_string(&ca_file).unwrap() + &ca.pem();
    std::fs::write(&ca_file, &trusted_cas).unwrap();
    cluster.form(3, &ENTITLED).await;
    let leader = cluster.leader(1).await;
    let follower = if leader == 1 { 2 } else { 1 };
    let term = cluster.status(leader).await.term;
    let header = peer_header(
        &read_directory_metadata(&cluster.layout(follower)),
        &read_directory_metadata(&cluster.layout(leader)),
    );
    let peers = cluster.layout(leader).ports.peers;

    let payload = max_term_vote_request().unwrap().into();
    let request = internal::RaftRequest { header: Some(header.clone()), payload };
    let follower_tls = cluster.client_tls(&format!("node-{follower}"));
    let refused = RaftClient::new(channel(peers, follower_tls)).vote(request.clone()).await;
    let refused = refused.expect_err("a vote in the highest term");
    assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");

    let other_cluster = ClusterId([9; 16]);
    let identity =
        Identity { cluster: Some(other_cluster), ..Identity::for_node(NodeId(follower), "west") };
    let subject = CertificateSubject { identity, hosts: vec![], validity: ValidityPeriod::days(1) };
    let issued = ca.issue(&subject).unwrap();
    let identity = tonic::transport::Identity::from_pem(issued.certificate, issued.key);
    let foreign_channel = channel(
        peers,
        ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(trusted_cas))
            .identity(identity),
    );
    let vote_result = RaftClient::new(foreign_channel.clone()).vote(request).await.map(drop);
    let join_request = internal::JoinRequest {
        cluster_id: header.cluster_id,
        node_id: follower,
        ..internal::JoinRequest::default()
    };
    let join_result = MembershipClient::new(foreign_channel).join(join_request).await.map(drop);
    for result in [vote_result, join_result] {
        let refused = result.expect_err("a certificate for another cluster");
        assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
        assert!(
            refused.message().contains(&format!("is for cluster {other_cluster}")),
            "{refused}"
        );
    }
    let status = cluster.status(leader).await;
    assert_eq!((status.term, status.leader), (term, Some(leader)), "there was an election");
    cluster.draw_units(leader, "asr.tier1", 10).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_can_act_only_as_itself_and_not_after_its_removal() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 3, &ENTITLED).await;
    let leader = cluster.leader(1).await;
    let [victim, impostor] =
        [1, 2, 3].into_iter().filter(|id| *id != leader).collect::<Vec<_>>()[..]
    else {
        panic!("three nodes without one are two")
    };
    let term = cluster.status(leader).await.term;
    // The header that node `from` would send to node `to`, made from their data directories.
    let header_between = |from: u64, to: u64, cluster: &mut Cluster| {
        let from = read_directory_metadata(&cluster.layout(from));
        let to = read_directory_metadata(&cluster.layout(to));
        peer_header(&from, &to)
    };

    // One node's certificate with another node's header.
    let victim_header = header_between(victim, leader, &mut cluster);
    let refused =
        rejected_vote(&mut cluster, leader, &format!("node-{impostor}"), victim_header).await;
    assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
    let expected = format!("the certificate is that of node {impostor}, not of node {victim}");
    assert!(refused.message().contains(&expected), "{refused}");

    let own_header = header_between(impostor, leader, &mut cluster);
    // The command `Unfence { node: 1 }`, as nodes encode it.
    let payload = b"\x91\x81\xa7Unfence\x81\xa4node\x01".as_slice();
    let request =
        internal::ProposeRequest { header: Some(own_header.clone()), payload: payload.into() };
    let peers = cluster.layout(leader).ports.peers;
    let mut membership =
        MembershipClient::new(channel(peers, cluster.client_tls(&format!("node-{impostor}"))));
    let refused = membership.propose(request).await.expect_err("a node can't unfence another one");
    assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
    assert!(refused.message().contains("may not propose this for others"), "{refused}");

    // A removed node is rejected by the leader and by the follower. Each logs that once.
    let headers = [leader, victim].map(|to| (to, header_between(impostor, to, &mut cluster)));
    cluster.remove(impostor, leader).await;
    cluster.wait_for_removal_exit(impostor).await;
    for (to, header) in headers {
        let removal_notice = "was removed from the cluster";
        wait_until(&format!("node {to} refuses the removed node"), TIMEOUT, async || {
            let refused =
                rejected_vote(&mut cluster, to, &format!("node-{impostor}"), header.clone()).await;
            refused.message().contains(removal_notice).then_some(())
        })
        .await;
        let http = cluster.layout(to).ports.http;
        let refusal_metric = "leasehold_network_peer_refused_total{reason=\"removed\"}";
        assert!(fetch_metric(http, refusal_metric).await >= Some(1));
        let log = std::fs::read_to_string(cluster.layout(to).log_path()).unwrap();
        let log_lines = log
            .lines()
            .filter(|line| line.contains("rejects the messages") && line.contains(removal_notice));
        assert_eq!(log_lines.count(), 1, "{log}");
    }
    let status = cluster.status(leader).await;
    assert_eq!((status.term, status.leader), (term, Some(leader)), "there was an election");
}

/// Asks a node for its vote, and returns the refusal. The payload can't be read, so the node never
/// grants the vote. Its error says whether it accepts the sender.
async fn rejected_vote(
    cluster: &mut Cluster,
    receiver: u64,
    certificate: &str,
    header: internal::Header,
) -> tonic::Status {
    let peers = cluster.layout(receiver).ports.peers;
    let mut raft = RaftClient::new(channel(peers, cluster.client_tls(certificate)));
    let request = internal::RaftRequest { header: Some(header), payload: vec![1].into() };
    raft.vote(request).await.expect_err("the payload can't be read")
}

/// The ids that identify a member in its messages. They are in the file `stamp` of its data
/// directory.
struct MemberCredentials {
    node: u64,
    cluster: Vec<u8>,
    /// A secret id of the cluster.
    generation: Vec<u8>,
    /// The random id of the data directory.
    incarnation: Vec<u8>,
}

fn read_directory_metadata(layout: &NodeLayout) -> MemberCredentials {
    let text = std::fs::read_to_string(layout.data_dir().join("stamp")).unwrap();
    let field = |name: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(name));
        line.unwrap_or_else(|| panic!("no {name}in {text}")).to_owned()
    };
    let bytes = |name: &str| u128::from_str_radix(&field(name), 16).unwrap().to_be_bytes().to_vec();
    MemberCredentials {
        node: field("node ").parse().unwrap(),
        cluster: bytes("cluster "),
        generation: bytes("generation "),
        incarnation: bytes("incarnation "),
    }
}

/// The header of a message between these nodes.
fn peer_header(from: &MemberCredentials, to: &MemberCredentials) -> internal::Header {
    internal::Header {
        cluster_id: from.cluster.clone().into(),
        from_node: from.node,
        to_node: to.node,
        format: 2,
        generation: from.generation.clone().into(),
        from_incarnation: from.incarnation.clone().into(),
        to_incarnation: to.incarnation.clone().into(),
    }
}

//! Tests of which peers a node accepts.

use leasehold_clock::Clock;
use leasehold_ledger::SupportedLevels;

use super::*;

const CLUSTER: ClusterId = ClusterId([7; 16]);
const GENERATION: Generation = Generation([8; 16]);
const MEMBER: MembershipState =
    MembershipState::Member { cluster: CLUSTER, generation: GENERATION };

/// The authenticator of `node`. Each byte of its incarnation is the node's number.
pub(crate) fn test_authenticator(
    node: u64,
    membership_state: MembershipState,
) -> PeerAuthenticator {
    let local = LocalNodeIdentity { node: NodeId(node), incarnation: incarnation(node) };
    let machine =
        Arc::new(LedgerStateMachine::new(Clock::Steady, None, SupportedLevels::THIS_BUILD));
    PeerAuthenticator::new(local, watch::Sender::new(membership_state).subscribe(), machine)
}

pub(crate) fn member_authenticator(node: u64) -> PeerAuthenticator {
    test_authenticator(node, MEMBER)
}

fn incarnation(node: u64) -> Incarnation {
    Incarnation([u8::try_from(node).unwrap(); 16])
}

fn header_from_1_to_2() -> Header {
    member_authenticator(1).header_for(NodeId(2), incarnation(2)).unwrap()
}

#[test]
fn a_message_for_another_cluster_generation_or_node_is_rejected() {
    let header = header_from_1_to_2();
    member_authenticator(2).check_header(Some(&header), None).unwrap();
    let (cluster, generation) = (ClusterId([9; 16]), Generation([9; 16]));
    let other_cluster = MembershipState::Member { cluster, generation: GENERATION };
    let other_generation = MembershipState::Member { cluster: CLUSTER, generation };
    let lost_disk = || {
        let local = LocalNodeIdentity {
            incarnation: Incarnation([99; 16]),
            ..member_authenticator(2).local
        };
        PeerAuthenticator { local, ..member_authenticator(2) }
    };
    for (receiver, code, expected) in [
        (
            test_authenticator(2, MembershipState::Fresh),
            Code::Unavailable,
            "counts node 2 as a member",
        ),
        (
            test_authenticator(2, other_cluster),
            Code::FailedPrecondition,
            "the message is for another cluster",
        ),
        (
            test_authenticator(2, other_generation),
            Code::FailedPrecondition,
            "generation of cluster",
        ),
        (
            member_authenticator(3),
            Code::Unavailable,
            "this is node 3, but the message is for node 2",
        ),
        (lost_disk(), Code::Unavailable, "another data directory than the one that was admitted"),
    ] {
        let status = receiver.check_header(Some(&header), None).unwrap_err();
        assert_eq!(status.code(), code, "{}", status.message());
        assert!(status.message().contains(expected), "{}", status.message());
    }
    for membership_state in [MembershipState::Fresh, MembershipState::Joining { cluster: CLUSTER }]
    {
        assert_eq!(
            test_authenticator(1, membership_state).header_for(NodeId(2), incarnation(2)),
            None
        );
    }
}

#[test]
fn an_empty_node_detects_that_a_cluster_addresses_it_as_a_member() {
    let membership_state = watch::Sender::new(MembershipState::Fresh);
    let empty_node = PeerAuthenticator {
        membership_state: membership_state.subscribe(),
        ..member_authenticator(2)
    };
    let certificate_for = |node| PeerCertificate { node, cluster: None };
    let other_receiver = Header { to_node: 3, ..header_from_1_to_2() };
    empty_node.check_append_header(Some(&other_receiver), None).unwrap_err();
    empty_node
        .check_append_header(Some(&header_from_1_to_2()), Some(&certificate_for(None)))
        .unwrap_err();
    assert_eq!(empty_node.lost_membership(), None);

    empty_node
        .check_append_header(Some(&header_from_1_to_2()), Some(&certificate_for(Some(NodeId(1)))))
        .unwrap_err();
    let lost = LostMembership { node: NodeId(2), cluster: CLUSTER };
    assert_eq!(empty_node.lost_membership(), Some(lost));
    membership_state.send_replace(MEMBER);
    assert_eq!(empty_node.lost_membership(), None, "an operator has forced a new cluster");
}

/// A node is no member before it is admitted. Regression: a node was recorded as a member
/// before it had asked the leader to join. So it voted even if the leader rejected it.
#[test]
fn a_joining_node_accepts_only_the_entries_of_its_cluster() {
    let joiner = test_authenticator(2, MembershipState::Joining { cluster: CLUSTER });
    let header = header_from_1_to_2();
    let role = joiner.check_append_header(Some(&header), None).unwrap();
    assert_eq!(role, ReceiverRole::Joiner { cluster: CLUSTER, generation: GENERATION });
    let status = joiner.check_header(Some(&header), None).unwrap_err();
    assert!(status.message().contains("does not know yet whether it was admitted"), "{status}");

    let other_receiver = Header { to_incarnation: vec![1; 16].into(), ..header.clone() };
    joiner.check_append_header(Some(&other_receiver), None).unwrap_err();
    let other_cluster = Header { cluster_id: vec![1; 16].into(), ..header };
    joiner.check_append_header(Some(&other_cluster), None).unwrap_err();
}

#[test]
fn a_certificate_must_name_the_sender() {
    let header = header_from_1_to_2();
    let certificate_for = |node, cluster| PeerCertificate { node, cluster };
    for certificate in
        [certificate_for(Some(NodeId(1)), None), certificate_for(Some(NodeId(1)), Some(CLUSTER))]
    {
        member_authenticator(2).check_header(Some(&header), Some(&certificate)).unwrap();
    }
    for (certificate, expected) in [
        (certificate_for(None, None), "the certificate names no node"),
        (certificate_for(Some(NodeId(3)), None), "the certificate is that of node 3"),
        (
            certificate_for(Some(NodeId(1)), Some(ClusterId([1; 16]))),
            "the certificate is for cluster 01",
        ),
    ] {
        let status =
            member_authenticator(2).check_header(Some(&header), Some(&certificate)).unwrap_err();
        assert_eq!(status.code(), Code::PermissionDenied);
        assert!(status.message().contains(expected), "{}", status.message());
    }
}

/// The certificate must name a node and, if it names a cluster, this one. Regression: with a
/// certificate of another cluster, a node could join. With a certificate that names no node, a
/// caller could learn which node leads, or make a node join.
#[test]
fn the_certificate_names_the_sender_of_a_request_without_a_header() {
    let certificate_for = |node, cluster| PeerCertificate { node, cluster };
    let joiner = test_authenticator(2, MembershipState::Joining { cluster: CLUSTER });
    for receiver in [member_authenticator(2), joiner] {
        let valid = certificate_for(Some(NodeId(1)), Some(CLUSTER));
        for declared_sender in [None, Some(NodeId(1))] {
            let caller = receiver.check_caller(Some(&valid), declared_sender).unwrap();
            assert_eq!(caller, Some(NodeId(1)));
        }
        receiver.check_caller(Some(&valid), Some(NodeId(3))).unwrap_err();
        receiver.check_caller(Some(&certificate_for(None, None)), None).unwrap_err();
        let other = certificate_for(Some(NodeId(1)), Some(ClusterId([1; 16])));
        let status = receiver.check_caller(Some(&other), None).unwrap_err();
        assert_eq!(status.code(), Code::PermissionDenied);
        assert!(status.message().contains("certificate is for cluster 01"), "{status}");
    }
    assert_eq!(
        member_authenticator(2).check_caller(None, Some(NodeId(1))).unwrap(),
        Some(NodeId(1))
    );
}

#[test]
fn a_message_without_a_header_or_in_another_format_is_rejected() {
    let header = header_from_1_to_2();
    for format in [MESSAGE_FORMAT - 1, MESSAGE_FORMAT + 1] {
        let other = Header { format, ..header.clone() };
        let status = member_authenticator(2).check_header(Some(&other), None).unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument);
    }
    assert_eq!(
        member_authenticator(2).check_header(None, None).unwrap_err().code(),
        Code::InvalidArgument
    );
    let truncated = Header { generation: vec![8; 15].into(), ..header };
    member_authenticator(2).check_header(Some(&truncated), None).unwrap_err();
}

#[test]
fn a_term_that_is_too_far_ahead_is_rejected() {
    let authenticator = member_authenticator(2);
    authenticator.check_term(1, 5, 5 + TERM_AHEAD_MAX).unwrap();
    authenticator.check_term(1, 5, 0).unwrap();
    for term in [5 + TERM_AHEAD_MAX + 1, u64::MAX] {
        let status = authenticator.check_term(1, 5, term).unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument);
        let message = status.message();
        assert!(message.contains(&format!("term {term} ")), "{message}");
        assert!(message.contains("term 5 of node 2"), "{message}");
    }
    assert!(!authenticator.should_log((1, "term")), "the refusal was logged already");
}

#[test]
fn each_sender_and_reason_is_logged_once_up_to_a_limit() {
    let authenticator = member_authenticator(1);
    assert!(authenticator.should_log((2, "other_cluster")));
    assert!(!authenticator.should_log((2, "other_cluster")));
    assert!(authenticator.should_log((2, "other_node")));
    let logged = (0..1_000).filter(|from| authenticator.should_log((*from, "format"))).count();
    // Two rejections were logged before.
    assert_eq!(logged, LOGGED_REJECTIONS_MAX - 2);
}

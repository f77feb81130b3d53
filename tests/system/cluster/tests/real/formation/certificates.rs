//! The certificates that nodes issue to themselves: their renewal, the rotation of their secret,
//! and which authority each port trusts.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use leasehold_cluster_tests::{run_command, sleep_for, wait_until};
use leasehold_ledger::id::NodeId;
use leasehold_local_cluster::ca::{CertificateAuthority, CertificateSubject, ValidityPeriod};
use leasehold_transport::{Identity, Role, UnverifiedCertificate};
use leasehold_wire::internal::v1::DescribeRequest;
use leasehold_wire::internal::v1::membership_client::MembershipClient;
use leasehold_wire::v1;
use leasehold_wire::v1::admin_client::AdminClient;
use tokio::net::TcpStream;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint};

use super::fixture::{Deployment, ENTITLED, MACHINES, PROFILE_DIR, TIMEOUT};
use super::load::{finish_calls, start_calls};

/// The shortest that a node accepts.
const LIFETIME: Duration = Duration::from_secs(20);

#[tokio::test(flavor = "multi_thread")]
async fn certificates_renew_themselves_and_no_call_is_lost_when_the_first_ones_expire() {
    let mut deployment = Deployment::with_secret().await;
    let lifetime = format!("certificate_lifetime_s = {}\n", LIFETIME.as_secs());
    for machine in MACHINES {
        deployment.edit_config(machine, |text| text + &lifetime);
    }
    let membership = deployment.form().await;
    let engines = start_calls(&deployment).await;
    let first_certificates = MACHINES.map(|machine| save_certificate(&deployment, machine));

    // A certificate is still valid during its last second.
    sleep_for(LIFETIME + Duration::from_secs(1)).await;
    for (file, ports) in first_certificates.iter().zip(deployment.ports) {
        let verdict = run_command(&format!("openssl x509 -checkend 0 -in {}", file.display()));
        assert!(verdict.unwrap_err().contains("Certificate will expire"), "{}", file.display());
        for address in [ports.engines, ports.admin, ports.peers] {
            let renewed = served_certificate(address).await;
            assert!(renewed.is_current, "{address}: {renewed:?}");
        }
    }
    // The other nodes, the engines and the operator all need new connections to this node.
    deployment.kill(1);
    deployment.start(1);
    deployment.wait_until_ready(1).await;
    assert_eq!(deployment.wait_for_voters().await, membership);
    finish_calls(engines).await;
    let checkout = format!("checkout --profile production {}", ENTITLED.0);
    deployment.run(&checkout).await.assert_exit(0, "");
}

/// Saves the certificate that the machine shows to engines now, and returns the file.
fn save_certificate(deployment: &Deployment, machine: usize) -> PathBuf {
    let address = deployment.ports[machine].engines;
    let handshake = run_command(&format!("timeout 30 openssl s_client -connect {address}"));
    let file = deployment.machine_path(machine, "served.pem");
    std::fs::write(&file, handshake.unwrap()).unwrap();
    file
}

#[tokio::test(flavor = "multi_thread")]
async fn the_secret_is_rotated_under_load_without_a_restart_and_the_old_one_is_refused() {
    let mut deployment = Deployment::with_secret().await;
    let membership = deployment.form().await;
    let engines = start_calls(&deployment).await;
    std::fs::copy(deployment.path("secrets/cluster.secret"), deployment.path("old.secret"))
        .unwrap();
    let old_issuer = served_certificate(deployment.ports[0].peers).await.issuer;
    deployment.run("certs rotate switch --dir secrets").await.assert_exit(1, "begin with `add`");

    rotate(&deployment, "add").await;
    let [old, new] = signers(&deployment, "secrets/cluster.secret");
    for machine in MACHINES {
        wait_until("the node trusts the new secret", TIMEOUT, async || {
            describe(&deployment, machine, &new, membership.nodes[0]).await.ok()
        })
        .await;
        assert_eq!(served_certificate(deployment.ports[machine].peers).await.issuer, old_issuer);
    }
    deployment
        .run("certs rotate retire --dir secrets")
        .await
        .assert_exit(1, "`switch` comes first");

    rotate(&deployment, "switch").await;
    for machine in MACHINES {
        wait_until("the node signs with the new secret", TIMEOUT, async || {
            let issuer = served_certificate(deployment.ports[machine].peers).await.issuer;
            (issuer != old_issuer).then_some(())
        })
        .await;
        describe(&deployment, machine, &old, membership.nodes[0]).await.unwrap();
    }

    rotate(&deployment, "retire").await;
    for machine in MACHINES {
        wait_until("the node refuses the old secret", TIMEOUT, async || {
            describe(&deployment, machine, &old, membership.nodes[0]).await.err()
        })
        .await;
        describe(&deployment, machine, &new, membership.nodes[0]).await.unwrap();
    }
    finish_calls(engines).await;
    assert_eq!(deployment.wait_for_voters().await, membership);

    deployment.lose_disk(2);
    deployment.give_secret(2, "old.secret");
    deployment.start(2);
    let refusal = format!("{} has another secret", deployment.ports[0].peers);
    deployment.wait_for_reason(2, &refusal).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forgotten_node_shows_in_the_status_and_gets_no_log_once_its_secret_is_retired() {
    let mut deployment = Deployment::with_secret().await;
    let membership = deployment.form().await;
    let leader = deployment.operator(0).status().await.unwrap().leader;
    let forgotten = if leader == Some(membership.nodes[2]) { 1 } else { 2 };
    for step in ["add", "switch", "retire"] {
        deployment
            .run(&format!(
                "certs rotate {step} --dir secrets --offline --plain-text --admin {}",
                deployment.ports[0].http
            ))
            .await
            .assert_exit(0, "");
        // The forgotten node trusts the new secret, so it closes no connection itself.
        for machine in MACHINES.into_iter().filter(|machine| *machine != forgotten || step == "add")
        {
            deployment.give_secret(machine, "secrets/cluster.secret");
        }
        if step == "switch" {
            std::fs::copy(deployment.path("secrets/ca.pem"), deployment.path("both.pem")).unwrap();
            let nodes = deployment.operator(0).status().await.unwrap().nodes;
            let node = nodes.iter().find(|node| node.node_id == membership.nodes[forgotten]);
            deployment.wait_for_warning(0, &format!("node {} has `add`", node.unwrap().name)).await;
            deployment.wait_for_warning(0, "has `switch`").await;
        }
    }
    std::fs::copy(deployment.path("both.pem"), deployment.path(PROFILE_DIR).join("ca.pem"))
        .unwrap();
    let operators = [0, forgotten].map(|machine| deployment.operator(machine));
    wait_until("the forgotten node falls behind", TIMEOUT, async || {
        let applied = operators[0].status().await.ok()?.applied_index;
        (applied > operators[1].status().await.ok()?.applied_index + 10).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_leader_that_has_left_our_control_is_removed_without_getting_the_new_secret() {
    let mut deployment = Deployment::with_secret().await;
    let nodes = deployment.form().await.nodes;
    std::fs::create_dir(deployment.path("engine")).unwrap();
    let leader = deployment.operator(0).status().await.unwrap().leader.unwrap();
    let ours: Vec<_> = MACHINES.into_iter().filter(|machine| nodes[*machine] != leader).collect();
    let admin = deployment.ports[ours[0]].admin;
    let run = async |line: &str| {
        deployment.run(&format!("{line} --profile production --admin {admin}")).await
    };
    for step in ["add", "switch", "retire"] {
        let line = format!("certs rotate {step} --dir secrets");
        if step == "switch" {
            run(&line).await.assert_exit(1, "run `leasehold node fence NAME` instead");
            run(&format!("node fence {leader}")).await.assert_exit(0, "");
        }
        wait_until(&line, TIMEOUT, async || (run(&line).await.code == Some(0)).then_some(())).await;
        hand_out_authorities(&deployment);
        ours.iter().for_each(|machine| deployment.give_secret(*machine, "secrets/cluster.secret"));
    }
    wait_until("another node leads", TIMEOUT, async || {
        deployment.operator(ours[0]).status().await.ok()?.leader.filter(|new| *new != leader)
    })
    .await;
    run(&format!("node remove {leader}")).await.assert_exit(0, "");
}

pub(super) fn hand_out_authorities(deployment: &Deployment) {
    for folder in ["engine", PROFILE_DIR] {
        std::fs::copy(deployment.path("secrets/ca.pem"), deployment.path("ca.new")).unwrap();
        std::fs::rename(deployment.path("ca.new"), deployment.path(folder).join("ca.pem")).unwrap();
    }
}

/// Takes one step of a rotation, and hands out the files that it names.
async fn rotate(deployment: &Deployment, step: &str) {
    let run = async |step| {
        deployment.run(&format!("certs rotate {step} --dir secrets --profile production")).await
    };
    let output = run(step).await;
    assert!(!output.stderr.contains("not checked"), "{output:?}");
    output.assert_exit(0, "Copy secrets/cluster.secret to each node");
    if output.stdout.contains("secrets/ca.pem") {
        hand_out_authorities(deployment);
    }
    if let Some(next_step) =
        ["add", "switch", "retire"].into_iter().skip_while(|known| *known != step).nth(1)
    {
        run(next_step).await.assert_exit(1, "nothing was changed, because this step would cut off");
    }
    for machine in MACHINES {
        deployment.give_secret(machine, "secrets/cluster.secret");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_secret_makes_no_administrator_and_the_operators_authority_makes_no_node() {
    let mut deployment = Deployment::with_secret().await;
    deployment.start(0);
    deployment.assert_fresh(0).await;
    let [of_nodes] = signers(&deployment, "secrets/cluster.secret");
    let [of_clients] = signers(&deployment, "secrets/authority.secret");

    let status_as_admin = async |signer| {
        let identity = Identity::new(Role::Admin, "alice");
        let channel = channel_as(&deployment, deployment.ports[0].admin, signer, identity);
        AdminClient::new(channel).status(v1::StatusRequest::default()).await.map(drop)
    };
    status_as_admin(&of_nodes).await.expect_err("an administrator of the nodes' authority");
    status_as_admin(&of_clients).await.unwrap();
    describe(&deployment, 0, &of_clients, 7).await.expect_err("a node of the clients' authority");
    describe(&deployment, 0, &of_nodes, 7).await.unwrap();

    let issue = "certs issue admin=alice --authority machine-0/cluster.secret --out alice";
    deployment.run(issue).await.assert_exit(1, "it is the secret of the nodes");
    assert!(!deployment.path("alice").exists());
}

/// The certificate that a listener shows to a new connection.
async fn served_certificate(address: SocketAddr) -> UnverifiedCertificate {
    let connection = TcpStream::connect(address).await.unwrap();
    UnverifiedCertificate::fetch(connection, "localhost").await.expect("a certificate")
}

/// Calls the port for other nodes, as `node` with a certificate of `signer`.
async fn describe(
    deployment: &Deployment,
    machine: usize,
    signer: &CertificateAuthority,
    node: u64,
) -> Result<(), tonic::Status> {
    let identity = Identity::for_node(NodeId(node), "caller");
    let channel = channel_as(deployment, deployment.ports[machine].peers, signer, identity);
    let request = DescribeRequest { node_id: node, ..DescribeRequest::default() };
    MembershipClient::new(channel).describe(request).await.map(drop)
}

/// The authorities whose keys are in `file`. Each key follows its certificate.
pub(super) fn signers<const COUNT: usize>(
    deployment: &Deployment,
    file: &str,
) -> [CertificateAuthority; COUNT] {
    const BEGIN: &str = "-----BEGIN ";
    let text = std::fs::read_to_string(deployment.path(file)).unwrap();
    let blocks: Vec<String> = text.split(BEGIN).map(|block| format!("{BEGIN}{block}")).collect();
    let with_keys = blocks.array_windows().filter(|[_, second]| second.contains("PRIVATE KEY"));
    let signers = with_keys.map(|pair| CertificateAuthority::from_pem(pair[0].clone(), &pair[1]));
    let signers: Vec<_> = signers.map(Result::unwrap).collect();
    signers.try_into().unwrap_or_else(|_| panic!("expected {COUNT} keys in {file}"))
}

/// A channel that shows a certificate of `signer`, and trusts the deployment's authorities.
pub(super) fn channel_as(
    deployment: &Deployment,
    address: SocketAddr,
    signer: &CertificateAuthority,
    identity: Identity,
) -> Channel {
    let subject = CertificateSubject { identity, hosts: vec![], validity: ValidityPeriod::days(1) };
    let issued = signer.issue(&subject).unwrap();
    let ca = std::fs::read(deployment.path("secrets/ca.pem")).unwrap();
    channel(address, &ca, tonic::transport::Identity::from_pem(issued.certificate, issued.key))
}

/// Unlike the product's clients, this one does not check its own certificate before it uses it.
pub(super) fn channel(
    address: SocketAddr,
    ca: &[u8],
    identity: tonic::transport::Identity,
) -> Channel {
    let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ca)).identity(identity);
    let endpoint = Endpoint::from_shared(format!("https://{address}")).unwrap();
    endpoint.timeout(TIMEOUT).tls_config(tls).unwrap().connect_lazy()
}

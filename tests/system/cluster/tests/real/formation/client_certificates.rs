//! The life of the certificates of engines and people: their end, their renewal, their revocation, and
//! the rotation of their authority.

use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use leasehold_cluster_tests::{CliOutput, http_get, wait_until};
use leasehold_local_cluster::ca::{CertificateSubject, ValidityPeriod};
use leasehold_local_cluster::ports::free_address;
use leasehold_transport::{Identity, Role};
use leasehold_wire::v1;
use leasehold_wire::v1::admin_client::AdminClient;

use super::certificates::{channel, hand_out_authorities, signers};
use super::fixture::{Deployment, MACHINES, TIMEOUT};
use super::load::{finish_calls, start_calls, start_calls_with_own_certificate};

const METRIC: &str =
    r#"leasehold_client_certificate_not_after_seconds{client="engine",role="engine"}"#;
const DAY: Duration = Duration::from_hours(24);

#[tokio::test(flavor = "multi_thread")]
async fn a_fleet_near_the_end_of_its_certificate_renews_it_under_load_and_the_warning_goes() {
    let mut deployment = Deployment::with_secret().await;
    deployment.form().await;
    issue_old_certificate(&deployment, 20 * DAY);
    let engines = start_calls_with_own_certificate(&deployment).await;

    deployment
        .wait_for_warning(0, "the certificate of engine (engine), or what issued it, expires")
        .await;
    wait_for_metric(&deployment, true).await;
    operate(&deployment, "certs list").await.assert_exit(0, "expires soon");
    let own =
        operate(&deployment, "health --cert engine/engine.pem --key engine/engine-key.pem").await;
    assert!(own.stderr.contains("engine/engine.pem, or what issued it, expires on"), "{own:?}");

    issue(&deployment, "engine=engine --out engine").await;
    deployment
        .wait_for_status(0, "no warning", |status| {
            !status.warnings.concat().contains("certificate")
        })
        .await;
    wait_for_metric(&deployment, false).await;
    operate(&deployment, "certs revoke engine").await.assert_exit(1, "give one id");
    finish_calls(engines).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn after_the_end_of_a_certificate_each_command_names_it_as_the_cause() {
    let mut deployment = Deployment::with_secret().await;
    deployment.form().await;
    issue_old_certificate(&deployment, Duration::from_secs(8));
    let mut engines = start_calls_with_own_certificate(&deployment).await;

    for (command, cause) in [
        (
            "status",
            "PROBLEM  The engines of engine get no licenses, because their certificate has expired",
        ),
        ("explain asr.tier1 --client engine", "REJECTED\nengines of engine can't connect"),
        ("explain asr.tier1", "GRANTED, but not to all"),
        ("denials", "certificate expired"),
    ] {
        wait_until(cause, TIMEOUT, async || {
            operate(&deployment, command).await.stdout.contains(cause).then_some(())
        })
        .await;
    }
    issue(&deployment, "engine=engine --out engine").await;
    engines.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_clients_authority_is_rotated_under_load_and_no_step_locks_anybody_out() {
    let mut deployment = Deployment::with_secret().await;
    deployment.form().await;
    let engines = start_calls(&deployment).await;
    issue(&deployment, "viewer=old --out old").await;
    let try_step = async |step| {
        operate(&deployment, &format!("certs rotate {step} --clients --dir secrets")).await
    };
    let take_step = async |step| {
        wait_until(step, TIMEOUT, async || (try_step(step).await.code == Some(0)).then_some(()))
            .await;
        hand_out_authorities(&deployment);
    };
    let give_secrets =
        || MACHINES.map(|machine| deployment.give_secret(machine, "secrets/cluster.secret"));

    take_step("add").await;
    try_step("switch").await.assert_exit(1, "this step would cut off");
    give_secrets();
    take_step("switch").await;
    give_secrets();
    deployment
        .wait_for_status(0, "the step", |status| {
            status.warnings.concat().matches("has `switch`").count() == 3
        })
        .await;
    try_step("retire").await.assert_exit(1, "certificates of the old authority are in use");
    issue(&deployment, "engine=engine --out engine").await;
    issue(&deployment, "admin=admin").await;
    // The test has used the old certificate at each node.
    deployment.wait_for_voters().await;
    take_step("retire").await;
    give_secrets();

    deployment
        .wait_for_status(0, "no rotation", |status| !status.warnings.concat().contains("rotation"))
        .await;
    let old =
        operate(&deployment, "status --ca old/ca.pem --cert old/old.pem --key old/old-key.pem")
            .await;
    old.assert_exit(1, "an authority that the node does not trust");
    finish_calls(engines).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revocation_ends_connections_and_sessions_and_holds_through_restarts_and_a_failover() {
    let mut deployment = Deployment::with_secret().await;
    let dashboard = free_address().unwrap();
    deployment.edit_config(1, |text| format!("{text}[dashboard]\nlisten = '{dashboard}'\n"));
    let membership = deployment.form().await;
    operate(&deployment, "certs revoke admin")
        .await
        .assert_exit(1, "locks out the last administrator");
    operate(&deployment, "certs revoke secrets/ca.pem")
        .await
        .assert_exit(1, "not the certificate of an engine");
    operate(&deployment, "certs revoke 0123456789abcdef").await.assert_exit(1, "no node has seen");

    issue(&deployment, "admin=eve --out eve").await;
    write_other_form(&deployment, "eve/eve.pem", "eve/other.der");
    as_eve(&deployment, 1, "other.der", "status").await.assert_exit(0, "");
    let link = as_eve(&deployment, 1, "eve.pem", "dashboard").await.stdout;
    let (_, token) = link.trim().split_once("link=").unwrap();
    curl(
        &deployment,
        &format!("-c jar -H Origin:http://{dashboard} -d token={token} {dashboard}/sign-in"),
    );
    let open_page = format!("-b jar {dashboard}/people");
    assert!(curl(&deployment, &open_page).ends_with("200"));
    let [ca, certificate, key] = ["eve/ca.pem", "eve/eve.pem", "eve/eve-key.pem"]
        .map(|file| std::fs::read(deployment.path(file)).unwrap());
    let mut connection = AdminClient::new(channel(
        deployment.ports[1].admin,
        &ca,
        tonic::transport::Identity::from_pem(certificate, key),
    ));
    let follow = v1::EventsRequest { follow: true, ..Default::default() };
    let mut events = connection.events(follow).await.unwrap().into_inner();

    deployment.kill(2);
    wait_until("the revocation", TIMEOUT, async || {
        (operate(&deployment, "certs revoke eve --reason stolen").await.code == Some(0))
            .then_some(())
    })
    .await;
    let revoked_at = Instant::now();
    tokio::time::timeout(TIMEOUT, async { while let Ok(Some(_)) = events.message().await {} })
        .await
        .unwrap();
    assert!(revoked_at.elapsed() < Duration::from_secs(5), "{:?}", revoked_at.elapsed());
    assert!(curl(&deployment, &open_page).ends_with("401"));
    operate(&deployment, "audit").await.assert_exit(0, "revoke certificate");
    operate(&deployment, "events").await.assert_exit(0, "of eve (admin) is revoked");

    // The node that was down starts without a leader, and Eve is its first client.
    let leader = deployment.operator(0).status().await.unwrap().leader;
    let leader = usize::from(leader == Some(membership.nodes[1]));
    deployment.kill(leader);
    deployment.start(2);
    assert_eve_is_rejected(&deployment, 2).await;
    deployment.wait_until_ready(2).await;
    assert_eve_is_rejected(&deployment, 1 - leader).await;

    // A node without any other has only its disk.
    deployment.kill(2);
    deployment.kill(1 - leader);
    deployment.start(1);
    assert_eve_is_rejected(&deployment, 1).await;
    issue(&deployment, "admin=eve --out eve").await;
    let list = as_eve(&deployment, 1, "eve.pem", "certs list").await;
    list.assert_exit(0, "revoked");
    assert!(list.stdout.contains("  admin  admin"), "a restart forgets no certificate");
}

#[tokio::test(flavor = "multi_thread")]
async fn protected_metrics_leave_the_probes_open_and_only_the_named_proxy_signs_people_in() {
    let mut deployment = Deployment::with_secret().await;
    let dashboard = free_address().unwrap();
    for machine in [0, 1] {
        deployment.edit_config(machine, |text| {
            format!(
                "{text}[http.tls]\nrequire_client_certificate = true\n[dashboard]\nlisten = '{dashboard}'\n\
                 [dashboard.tls]\nrequire_client_certificate = true\n[dashboard.identity]\n\
                 proxies = ['127.0.0.1']\nheader = 'user'\nadmins = ['boss']\ncertificate_name = 'proxy'\n"
            )
        });
    }
    deployment.start(0);
    deployment.assert_fresh(0).await;
    deployment.edit_config(1, |text| text.replace("certificate_name = 'proxy'", ""));
    deployment.run("serve --config machine-1/node.toml").await.assert_exit(1, "pose as the proxy");

    issue(&deployment, "viewer=proxy --out .").await;
    issue(&deployment, "viewer=intern --out .").await;
    let http = deployment.ports[0].http;
    for (holder, address, path, end) in [
        (None, http, "livez", "ok\n200"),
        (None, http, "readyz", "needs a client certificate\n503"),
        (None, http, "metrics", "403"),
        (Some("intern"), http, "metrics", "200"),
        (Some("proxy"), dashboard, "people", "200"),
        (Some("intern"), dashboard, "people", "401"),
    ] {
        let certificate = holder
            .map(|name| format!("--cert {name}.pem --key {name}-key.pem"))
            .unwrap_or_default();
        let response = curl(
            &deployment,
            &format!("--cacert ca.pem {certificate} -H user:boss https://{address}/{path}"),
        );
        assert!(response.ends_with(end), "{holder:?} at {path}: {response}");
    }
}

async fn operate(deployment: &Deployment, command: &str) -> CliOutput {
    deployment.run(&format!("{command} --profile production")).await
}

async fn issue(deployment: &Deployment, arguments: &str) {
    let command = format!("certs issue {arguments} --authority secrets/authority.secret --replace");
    let is_program = arguments.starts_with("engine=") || arguments.starts_with("viewer=proxy");
    deployment
        .run(&command)
        .await
        .assert_exit(0, if is_program { "good for 109" } else { "good for 365 days" });
}

/// Gives the engines a certificate that is a year old.
fn issue_old_certificate(deployment: &Deployment, time_left: Duration) {
    let [signer] = signers(deployment, "secrets/authority.secret");
    let validity = ValidityPeriod {
        from: SystemTime::now() - 365 * DAY,
        until: SystemTime::now() + time_left,
    };
    let subject = CertificateSubject {
        identity: Identity::new(Role::Engine, "engine"),
        hosts: Vec::new(),
        validity,
    };
    std::fs::create_dir(deployment.path("engine")).unwrap();
    signer.issue(&subject).unwrap().write(&deployment.path("engine"), "engine").unwrap();
    hand_out_authorities(deployment);
}

async fn wait_for_metric(deployment: &Deployment, is_expected: bool) {
    wait_until("the metric changes", TIMEOUT, async || {
        http_get(deployment.ports[0].http, "/metrics")
            .await
            .filter(|(_, page)| page.contains(METRIC) == is_expected)
    })
    .await;
}

async fn as_eve(deployment: &Deployment, machine: usize, file: &str, command: &str) -> CliOutput {
    let admin = deployment.ports[machine].admin;
    operate(
        deployment,
        &format!("{command} --admin {admin} --cert eve/{file} --key eve/eve-key.pem"),
    )
    .await
}

async fn assert_eve_is_rejected(deployment: &Deployment, machine: usize) {
    for file in ["other.der", "eve.pem"] {
        let first_answer = wait_until("the node answers", TIMEOUT, async || {
            Some(as_eve(deployment, machine, file, "certs list").await)
                .filter(|output| output.code != Some(3))
        });
        first_answer.await.assert_exit(1, "it was revoked");
    }
}

/// Writes a P-256 certificate with the other valid form of its signature, without the product's code.
fn write_other_form(deployment: &Deployment, source: &str, target: &str) {
    const SCRIPT: &str = "
import ssl, sys
der = ssl.PEM_cert_to_DER_cert(open(sys.argv[1]).read())
order = 0xffffffff00000000ffffffffffffffffbce6faada7179e84f3b9cac2fc632551
wrap = lambda tag, value: bytes([tag, len(value)]) + value
bit_string = 8 + int.from_bytes(der[6:8], 'big') + 12
r_end = bit_string + 7 + der[bit_string + 6]
s = order - int.from_bytes(der[r_end + 2:], 'big')
signature = wrap(48, der[bit_string + 5:r_end] + wrap(2, s.to_bytes(s.bit_length() // 8 + 1, 'big')))
body = der[4:bit_string] + wrap(3, bytes(1) + signature)
open(sys.argv[2], 'wb').write(der[:2] + len(body).to_bytes(2, 'big') + body)";
    let status = Command::new("python3")
        .args(["-c", SCRIPT, source, target])
        .current_dir(deployment.path(""))
        .status();
    assert!(status.unwrap().success());
}

/// The body of the response, followed by its status.
fn curl(deployment: &Deployment, arguments: &str) -> String {
    let mut curl = Command::new("curl");
    curl.args(["-s", "-m", "30", "--noproxy", "*", "-w", "%{http_code}"])
        .args(arguments.split_whitespace());
    String::from_utf8(curl.current_dir(deployment.path("")).output().unwrap().stdout).unwrap()
}

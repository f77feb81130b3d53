//! A network of a test's own, and the servers in it. Nothing can leave this network.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

use leasehold_cluster_tests::{
    Cluster, ClusterSettings, NetworkMode, run_cli, run_command, wait_until,
};
use leasehold_local_cluster::ca::{CertificateSubject, DevelopmentCa, ValidityPeriod};
use leasehold_transport::{Identity, Role};
use tokio::net::UdpSocket;

use crate::ways_to_the_vendor::{ProxyProcess, TIMEOUT, is_on_path};

/// The address of the test's process, at which nodes reach the vendor and the proxies.
pub(super) const HUB: &str = "10.83.0.254";
/// Set in the process that has namespaces of its own.
const IN_NAMESPACES_VAR: &str = "LEASEHOLD_TEST_IN_NAMESPACES";
const UNSHARE: &str = "unshare --map-root-user --net --mount";

/// Returns `true` in a process with namespaces of its own. Any other process runs the test `name` in
/// such a process, and returns `false` when it has passed there.
pub(super) fn rerun_in_own_network(name: &str) -> bool {
    if std::env::var_os(IN_NAMESPACES_VAR).is_some() {
        return true;
    }
    let missing =
        ["ip", "nft", "nginx", "tinyproxy", "faketime"].into_iter().find(|it| !is_on_path(it));
    if let Some(program) = missing {
        println!("skipped: there is no {program}; `make test` brings it");
        return false;
    }
    let tries = ["ip link add hub type bridge", "nft add table inet faults"];
    if let Some(error) =
        tries.iter().find_map(|line| run_command(&format!("{UNSHARE} {line}")).err())
    {
        println!("skipped: this machine allows no network of a test's own: {error}");
        return false;
    }
    let mut again = Command::new("unshare");
    again.args(UNSHARE.split(' ').skip(1)).arg(std::env::current_exe().unwrap());
    again
        .args(["--exact", &format!("doctor::{name}"), "--nocapture"])
        .env(IN_NAMESPACES_VAR, "yes");
    let output = again.output().unwrap();
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    println!("{printed}");
    assert!(output.status.success() && printed.contains(" 1 passed"), "{name} has failed");
    false
}

pub(super) fn cluster_settings(ids: u64) -> ClusterSettings {
    ClusterSettings {
        network_mode: NetworkMode::Namespaces,
        max_node_id: ids,
        ..ClusterSettings::quick()
    }
}

/// Runs a command in the network namespace of node `id`.
pub(super) fn run_in_namespace(cluster: &Cluster, id: u64, line: &str) {
    run_command(&format!("{} {line}", cluster.namespace_launcher(id).join(" "))).unwrap();
}

/// Lets node `id` send jumbo frames. A rule that drops long packets then does what a switch without
/// jumbo frames does: handshakes and small messages pass, and large ones never arrive.
pub(super) fn use_jumbo_frames(cluster: &Cluster, id: u64) {
    run_command(&format!("ip link set node{id} mtu 9000")).unwrap();
    run_in_namespace(cluster, id, "ip link set wire mtu 9000");
}

/// Makes a name server that knows no name the only one. `known` is in `/etc/hosts`, as the hub.
pub(super) async fn start_name_server(cluster: &Cluster, known: &str) {
    let files = [
        ("resolv.conf", format!("nameserver {HUB}\n")),
        ("nsswitch.conf", "passwd: files\ngroup: files\nhosts: files dns\n".to_owned()),
        ("hosts", format!("127.0.0.1 localhost\n{HUB} {known}\n")),
    ];
    for (name, text) in files {
        fs::write(cluster.path(name), text).unwrap();
        // Only this test's mount namespace sees the file.
        run_command(&format!("mount --bind {} /etc/{name}", cluster.path(name).display())).unwrap();
    }
    let socket = UdpSocket::bind((HUB, 53)).await.unwrap();
    tokio::spawn(async move {
        let mut message = [0; 512];
        while let Ok((length, asker)) = socket.recv_from(&mut message).await {
            // These flags turn the question into the answer "no such name".
            message[2..4].copy_from_slice(&[0x81, 0x83]);
            socket.send_to(&message[..length], asker).await.unwrap();
        }
    });
}

pub(super) fn hub_address(port: u16) -> SocketAddr {
    SocketAddr::new(HUB.parse().unwrap(), port)
}

/// A time that ended a day ago.
pub(super) fn expired_validity() -> ValidityPeriod {
    let until = SystemTime::now() - Duration::from_secs(86_400);
    ValidityPeriod { from: until - Duration::from_secs(86_400), until }
}

/// Issues a certificate for `host`. Returns the lines with which nginx shows it.
pub(super) fn nginx_certificate_lines(
    directory: &Path,
    authority: &DevelopmentCa,
    host: &str,
    validity: ValidityPeriod,
) -> String {
    let identity = Identity::new(Role::Peer, host);
    let issued =
        authority.issue(&CertificateSubject { identity, hosts: vec![host.to_owned()], validity });
    fs::create_dir_all(directory).unwrap();
    let files = issued.unwrap().write(directory, "server").unwrap();
    let (certificate, key) = (files.certificate.display(), files.key.display());
    format!("ssl_certificate {certificate}; ssl_certificate_key {key};")
}

/// Starts nginx with these `server` blocks, after the words of `launcher`. One block listens at
/// `address`.
pub(super) async fn start_nginx(
    home: &Path,
    launcher: &[String],
    address: SocketAddr,
    servers: &[String],
) -> ProxyProcess {
    fs::create_dir_all(home).unwrap();
    let servers: String = servers.iter().map(|lines| format!("server {{ {lines} }}\n")).collect();
    let config = format!(
        "daemon off;\nmaster_process off;\nuser root;\npid nginx.pid;\nevents {{}}\n\
         http {{\n access_log off;\n client_body_temp_path bodies;\n proxy_temp_path answers;\n\
         fastcgi_temp_path fastcgi;\n uwsgi_temp_path uwsgi;\n scgi_temp_path scgi;\n{servers}}}\n"
    );
    fs::write(home.join("nginx.conf"), config).unwrap();
    let mut nginx = Command::new("env");
    nginx.args(launcher).args(["nginx", "-p"]).arg(home);
    ProxyProcess::start(nginx.args(["-c", "nginx.conf", "-e", "error.log"]), address, None).await
}

/// Starts tinyproxy at the hub, with more `lines` in its configuration.
pub(super) async fn start_tinyproxy(cluster: &Cluster, port: u16, lines: &str) -> ProxyProcess {
    let path = cluster.path(&format!("tinyproxy-{port}.conf"));
    fs::write(&path, format!("Port {port}\nListen {HUB}\n{lines}")).unwrap();
    ProxyProcess::start(
        Command::new("tinyproxy").args(["-d", "-c"]).arg(path),
        hub_address(port),
        None,
    )
    .await
}

/// Waits until each running node has learned this URL of the vendor.
pub(super) async fn wait_for_vendor_url(cluster: &mut Cluster, url: &str) {
    for id in cluster.started_nodes() {
        wait_until("a node knows the vendor's URL", TIMEOUT, async || {
            let status = run_cli(cluster, id, "viewer", &["cloud", "status", "--output", "json"]);
            status.await.stdout.contains(url).then_some(())
        })
        .await;
    }
}

/// Waits until node `id` answers operators. Returns its list of runs.
pub(super) async fn wait_for_doctor_list(cluster: &mut Cluster, id: u64) -> String {
    wait_until("the node answers", TIMEOUT, async || {
        let listed = run_cli(cluster, id, "viewer", &["doctor", "--list"]).await;
        (listed.code == Some(0)).then_some(listed.stdout)
    })
    .await
}

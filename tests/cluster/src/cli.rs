//! Runs the program `leasehold` as operators and engines do, and returns what it prints.

use tokio::process::Command;

use crate::cluster::Cluster;
use crate::process::program;

/// The exit code of a command, and what it has printed.
#[derive(Debug)]
pub struct Output {
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

/// Runs `leasehold` with these arguments at the admin port of node `id`, with the development
/// certificate `holder`.
///
/// # Panics
/// If the program can't be run.
pub async fn leasehold(cluster: &mut Cluster, id: u64, holder: &str, arguments: &[&str]) -> Output {
    let admin = cluster.layout(id).ports.admin.to_string();
    let options = cluster.certificate_options(holder);
    run(Command::new(program()).args(arguments).arg("--admin").arg(admin).args(options)).await
}

/// Runs `leasehold` with these arguments at the engines' port of node `id`, without a certificate.
///
/// # Panics
/// If the program can't be run.
pub async fn leasehold_as_engine(cluster: &mut Cluster, id: u64, arguments: &[&str]) -> Output {
    let engines = cluster.layout(id).ports.engines.to_string();
    let authority = cluster.certificate_options("admin").into_iter().take(2);
    run(Command::new(program()).args(arguments).arg("--engines").arg(engines).args(authority)).await
}

/// Runs `leasehold` with these arguments at the engines' port of node `id`, with the development
/// certificate `holder`.
///
/// # Panics
/// If the program can't be run.
pub async fn leasehold_at_engines(
    cluster: &mut Cluster,
    id: u64,
    holder: &str,
    arguments: &[&str],
) -> Output {
    let engines = cluster.layout(id).ports.engines.to_string();
    let options = cluster.certificate_options(holder);
    run(Command::new(program()).args(arguments).arg("--engines").arg(engines).args(options)).await
}

async fn run(command: &mut Command) -> Output {
    let output = command.output().await.expect("the program can be run");
    let text = |bytes| String::from_utf8(bytes).expect("text");
    Output { code: output.status.code(), stdout: text(output.stdout), stderr: text(output.stderr) }
}

/// Runs an administrator's command, and returns what it has printed.
///
/// # Panics
/// If the command fails.
pub async fn order(cluster: &mut Cluster, node: u64, arguments: &[&str]) -> String {
    let output = leasehold(cluster, node, "admin", arguments).await;
    assert_eq!(output.code, Some(0), "{arguments:?}: {output:?}");
    output.stdout
}

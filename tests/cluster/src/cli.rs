//! Runs the program `leasehold` as operators and engines do, and returns what it prints.

use tokio::process::Command;

use crate::cluster::Cluster;
use crate::process::leasehold_program;

/// The exit code of a command, and what it has printed.
#[derive(Debug)]
pub struct CliOutput {
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

/// Runs `leasehold` with these arguments at the admin port of node `id`, with the development
/// certificate `holder`.
///
/// # Panics
/// If the program can't be run.
pub async fn run_cli(
    cluster: &mut Cluster,
    id: u64,
    holder: &str,
    arguments: &[&str],
) -> CliOutput {
    let admin = cluster.layout(id).ports.admin.to_string();
    let options = cluster.certificate_options(holder);
    capture_output(
        Command::new(leasehold_program()).args(arguments).arg("--admin").arg(admin).args(options),
    )
    .await
}

/// Runs `leasehold` with these arguments at the engines' port of node `id`, without a certificate.
///
/// # Panics
/// If the program can't be run.
pub async fn run_engine_cli(cluster: &mut Cluster, id: u64, arguments: &[&str]) -> CliOutput {
    let engines = cluster.layout(id).ports.engines.to_string();
    let authority = cluster.certificate_options("admin").into_iter().take(2);
    capture_output(
        Command::new(leasehold_program())
            .args(arguments)
            .arg("--engines")
            .arg(engines)
            .args(authority),
    )
    .await
}

/// Runs `leasehold` with these arguments at the engines' port of node `id`, with the development
/// certificate `holder`.
///
/// # Panics
/// If the program can't be run.
pub async fn run_engine_cli_as(
    cluster: &mut Cluster,
    id: u64,
    holder: &str,
    arguments: &[&str],
) -> CliOutput {
    let engines = cluster.layout(id).ports.engines.to_string();
    let options = cluster.certificate_options(holder);
    capture_output(
        Command::new(leasehold_program())
            .args(arguments)
            .arg("--engines")
            .arg(engines)
            .args(options),
    )
    .await
}

async fn capture_output(command: &mut Command) -> CliOutput {
    let output = command.output().await.expect("the program can be run");
    let text = |bytes| String::from_utf8(bytes).expect("text");
    CliOutput {
        code: output.status.code(),
        stdout: text(output.stdout),
        stderr: text(output.stderr),
    }
}

/// Runs an administrator's command, and returns what it has printed.
///
/// # Panics
/// If the command fails.
pub async fn run_admin(cluster: &mut Cluster, node: u64, arguments: &[&str]) -> String {
    let output = run_cli(cluster, node, "admin", arguments).await;
    assert_eq!(output.code, Some(0), "{arguments:?}: {output:?}");
    output.stdout
}

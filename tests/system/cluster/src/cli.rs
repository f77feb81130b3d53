//! Test helpers that run the `leasehold` command line against one node of a [`Cluster`], and
//! capture its exit code and output.
//!
//! Operators' commands go to the node's admin port. Commands that act as an engine (a licensed
//! program), such as `checkout`, go to its engine port.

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

impl CliOutput {
    /// # Panics
    /// If the command has another exit code, or has printed `text` on neither output.
    #[track_caller]
    pub fn assert_exit(&self, code: i32, text: &str) {
        assert_eq!(self.code, Some(code), "{self:?}");
        assert!(self.stdout.contains(text) || self.stderr.contains(text), "no `{text}`: {self:?}");
    }
}

/// Runs `leasehold` with these arguments at the admin port of node `id`, with the development
/// certificate `certificate_name`.
///
/// # Panics
/// If the program can't be run.
pub async fn run_cli(
    cluster: &mut Cluster,
    id: u64,
    certificate_name: &str,
    arguments: &[&str],
) -> CliOutput {
    let admin_address = cluster.layout(id).ports.admin.to_string();
    let tls_options = cluster.certificate_options(certificate_name);
    capture_output(
        Command::new(leasehold_program())
            .args(arguments)
            .arg("--admin")
            .arg(admin_address)
            .args(tls_options),
    )
    .await
}

/// Runs `leasehold` with these arguments at the engine port of node `id`, without a certificate.
///
/// # Panics
/// If the program can't be run.
pub async fn run_engine_cli(cluster: &mut Cluster, id: u64, arguments: &[&str]) -> CliOutput {
    let engine_address = cluster.layout(id).ports.engines.to_string();
    // The first two arguments are `--ca FILE`. The client certificate follows them.
    let ca_option = cluster.certificate_options("admin").into_iter().take(2);
    let (own, program) =
        arguments.split_at(arguments.iter().take_while(|word| **word != "--").count());
    capture_output(
        Command::new(leasehold_program())
            .args(own)
            .arg("--engines")
            .arg(engine_address)
            .args(ca_option)
            .args(program),
    )
    .await
}

/// Runs `leasehold` with these arguments at the engine port of node `id`, with the development
/// certificate `certificate_name`.
///
/// # Panics
/// If the program can't be run.
pub async fn run_engine_cli_as(
    cluster: &mut Cluster,
    id: u64,
    certificate_name: &str,
    arguments: &[&str],
) -> CliOutput {
    let engine_address = cluster.layout(id).ports.engines.to_string();
    let tls_options = cluster.certificate_options(certificate_name);
    capture_output(
        Command::new(leasehold_program())
            .args(arguments)
            .arg("--engines")
            .arg(engine_address)
            .args(tls_options),
    )
    .await
}

/// Runs `leasehold` with these arguments only, for commands that need no node.
///
/// # Panics
/// If the program can't be run.
pub async fn run_offline_cli(arguments: &[&str]) -> CliOutput {
    capture_output(Command::new(leasehold_program()).args(arguments)).await
}

async fn capture_output(command: &mut Command) -> CliOutput {
    let output = command.output().await.expect("the program can be run");
    let to_text = |bytes| String::from_utf8(bytes).expect("text");
    CliOutput {
        code: output.status.code(),
        stdout: to_text(output.stdout),
        stderr: to_text(output.stderr),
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

//! `leasehold config check`: validates a node's configuration file without starting the node, and
//! prints each setting that would be in force.
//!
//! An invalid file or an unusable certificate is an error. Problems that may only exist on this
//! machine or for this user, such as a name that does not resolve, are warnings.

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::{Args, Subcommand};
use leasehold_server::check_files;
use leasehold_server::config::{DefaultValue, LogConfig, LogLevel, NodeConfig, Setting};
use rustix::fs::Access;
use serde::Serialize;

use super::log::start_log;
use super::print::{Code, print_notice};
use super::{Failure, Output};

#[derive(Debug, Subcommand)]
pub(super) enum ConfigCommand {
    /// Checks a node's configuration and the certificates that it names, and prints every setting in
    /// force. Settings that differ from the default are marked with `*`.
    Check(CheckOptions),
}

#[derive(Debug, Args)]
pub(super) struct CheckOptions {
    /// The node's configuration (TOML).
    #[arg(value_name = "FILE", required_unless_present = "config")]
    file: Option<PathBuf>,
    /// The same, as for `leasehold serve`.
    #[arg(long, value_name = "FILE", conflicts_with = "file")]
    config: Option<PathBuf>,
}

#[derive(Debug, Serialize)]
struct ConfigCheckOutput {
    file: String,
    settings: Vec<SettingRow>,
}

/// A setting, written as in the file.
#[derive(Debug, Serialize)]
struct SettingRow {
    section: String,
    key: &'static str,
    /// `null`: the setting is not used.
    value: Option<String>,
    /// `null`: the setting has no default, or by default it is not used.
    default: Option<String>,
    /// Whether the setting has a default, and its value differs from it.
    changed: bool,
}

pub(super) fn run(command: &ConfigCommand, output: Output) -> Result<(), Failure> {
    let ConfigCommand::Check(CheckOptions { file, config }) = command;
    let file = file.as_ref().or(config.as_ref()).context("clap requires a file")?;
    let config = NodeConfig::load(file).map_err(anyhow::Error::from)?;
    // Shows warnings about the files, such as a private key that every user can read.
    start_log(LogConfig { level: LogLevel::Warn, ..LogConfig::default() }, std::io::stderr);
    let warnings = check_files(&config).map_err(|error| {
        anyhow::Error::from(error).context(format!("{}: a file can't be used", file.display()))
    })?;
    warnings
        .iter()
        .for_each(|warning| print_notice(Code::Configuration, &format!("warning: {warning}")));
    warn_of_unusable_addresses(&config);
    warn_of_unwritable_data_dir(&config.node.data_dir);
    let settings = config.settings().into_iter().map(SettingRow::from).collect();
    output.print(&ConfigCheckOutput { file: file.display().to_string(), settings }, settings_text)
}

/// Warns of advertised addresses that don't resolve, or that resolve to a wildcard like `0.0.0.0`.
fn warn_of_unusable_addresses(config: &NodeConfig) {
    let is_wildcard = |address: SocketAddr| address.ip().is_unspecified();
    for (key, address) in config.advertised_addresses_by_key() {
        let problem = match address.to_socket_addrs().map(|mut resolved| resolved.any(is_wildcard))
        {
            Err(error) => format!("can't be looked up on this machine: {error}"),
            Ok(true) => "stands for all addresses of a machine, so others can't use it".to_owned(),
            Ok(false) => continue,
        };
        print_notice(
            Code::Configuration,
            &format!("warning: node.{key} = \"{address}\" {problem}"),
        );
    }
}

fn warn_of_unwritable_data_dir(data_dir: &Path) {
    // The node creates missing folders, so the nearest one that exists must be writable.
    let Some(existing) = data_dir.ancestors().find(|folder| folder.exists()) else { return };
    if rustix::fs::access(existing, Access::WRITE_OK | Access::EXEC_OK).is_err() {
        let data_dir = data_dir.display();
        print_notice(
            Code::Configuration,
            &format!(
                "warning: this user can't write to {data_dir}. Does the node run as another user?"
            ),
        );
    }
}

impl From<Setting> for SettingRow {
    fn from(setting: Setting) -> Self {
        let changed = setting.differs_from_default();
        let Setting { section, key, value, default } = setting;
        let default = match default {
            DefaultValue::NoFixedDefault => None,
            DefaultValue::Fixed(default) => default,
        };
        Self { section, key, value, default, changed }
    }
}

fn settings_text(checked: &ConfigCheckOutput) -> String {
    let mut text =
        format!("{} is valid. Settings marked with * differ from the default.\n", checked.file);
    let mut section = "";
    for row in &checked.settings {
        if row.section != section {
            section = &row.section;
            text += &format!("\n[{section}]\n");
        }
        let (mark, default) = match (row.changed, &row.default) {
            (false, _) => (' ', String::new()),
            (true, default) => {
                ('*', format!("   (default: {})", default.as_deref().unwrap_or("none")))
            }
        };
        let value = row.value.as_deref().unwrap_or("none");
        text += &format!("{mark} {} = {value}{default}\n", row.key);
    }
    text
}

//! `leasehold certs dev`: creates throwaway secrets of a cluster, and with them TLS certificates for
//! nodes, operators and engines. They are for tests and demos. `leasehold-authority` writes the files.

use std::path::PathBuf;

use anyhow::Context;
use clap::Args;
use leasehold_authority::ValidityPeriod;
use leasehold_authority::development::{
    DevelopmentCertificates, add_development_certificates, write_development_certificates,
    write_separate_certificates,
};
use leasehold_transport::Role;
use leasehold_types::file_text::parse_output_path;
use leasehold_types::names::NodeId;
use serde::Serialize;

use super::parse_client;
use crate::cli::print::{Code, Effect, print_notice};
use crate::cli::{Failure, Output};

#[derive(Debug, Args)]
pub(in crate::cli) struct DevOptions {
    /// The folder for the files, which is made if it is missing. No file is overwritten.
    #[arg(long, value_name = "DIR", value_parser = parse_output_path)]
    out: PathBuf,
    /// A node's id and name. Several are separated by commas, or the option is repeated. Nodes without an
    /// id are numbered from 1, in this order.
    #[arg(long, value_name = "[ID=]NAME", required_unless_present = "add", value_delimiter = ',')]
    node: Vec<String>,
    /// A person or program with a role, such as viewer=alice; may be repeated. The roles are viewer, operator,
    /// admin and engine.
    #[arg(long, value_name = "ROLE=NAME", value_delimiter = ',', value_parser = parse_client)]
    client: Vec<(Role, String)>,
    /// A name or address at which nodes are reached, in addition to loopback; may be repeated.
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    host: Vec<String>,
    /// Adds nodes or clients: their certificates come from the authority that is in DIR already. Give
    /// the ids of nodes.
    #[arg(long, conflicts_with = "separate")]
    add: bool,
    /// Gives each node, the operator and the engine a folder in DIR, without the keys of the
    /// others.
    #[arg(long)]
    separate: bool,
    /// For how many days the certificates are valid.
    #[arg(long, default_value_t = 90, value_parser = clap::value_parser!(u32).range(1..=3_650))]
    days: u32,
}

#[derive(Debug, Serialize)]
struct CertsOutput {
    directory: String,
    /// Each name has the files `NAME.pem` and `NAME-key.pem`.
    names: Vec<String>,
}

pub(super) fn run(options: &DevOptions, output: Output) -> Result<(), Failure> {
    let nodes = assign_node_ids(&options.node)?;
    warn_of_duplicate_ids(&nodes);
    let clients = options.client.iter().map(|(_, name)| name.clone());
    let names = nodes.iter().map(|(_, name)| name.clone()).chain(clients);
    let built_in_names = if options.add { &[][..] } else { &["ca", "admin", "engine"][..] };
    let names: Vec<String> =
        built_in_names.iter().map(|name| (*name).to_owned()).chain(names).collect();
    let certificates = DevelopmentCertificates {
        nodes,
        clients: options.client.clone(),
        hosts: options.host.clone(),
        validity: ValidityPeriod::days(options.days),
    };
    let write = match (options.add, options.separate) {
        (true, _) => add_development_certificates,
        (false, true) => write_separate_certificates,
        (false, false) => write_development_certificates,
    };
    write(&options.out, &certificates).map_err(anyhow::Error::from)?;
    let written = CertsOutput { directory: options.out.display().to_string(), names };
    output.print_change(Effect::CHANGED, &written, |written| {
        format!(
            "{}: {} (each {}NAME.pem and NAME-key.pem), good for {} days, not for production\n",
            written.directory,
            written.names.join(", "),
            if options.separate { "in a folder NAME, with " } else { "" },
            options.days
        )
    })
}

/// Two certificates for one node id are allowed, but usually the operator has forgotten an id.
fn warn_of_duplicate_ids(nodes: &[(NodeId, String)]) {
    for (index, (id, name)) in nodes.iter().enumerate() {
        if let Some((_, first)) = nodes[..index].iter().find(|(other, _)| other == id) {
            print_notice(
                Code::Configuration,
                &format!("{first} and {name} both have the id {id}: give each node its own"),
            );
        }
    }
}

/// Returns the id and the name of each node. Other nodes accept the node's certificate only for
/// this id.
fn assign_node_ids(nodes: &[String]) -> Result<Vec<(NodeId, String)>, Failure> {
    let parse_node = |(position, node): (usize, &String)| match node.split_once('=') {
        None => Ok((NodeId(position as u64 + 1), node.clone())),
        Some((id, name)) => {
            let id = id.parse().ok().filter(|id| *id > 0).map(NodeId);
            let id = id.with_context(|| {
                format!("--node {node}: expected the node's id before `=`, as in 3=east-1")
            })?;
            Ok((id, name.to_owned()))
        }
    };
    nodes.iter().enumerate().map(parse_node).collect::<anyhow::Result<_>>().map_err(Failure::from)
}

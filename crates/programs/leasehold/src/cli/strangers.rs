//! Commands that take a machine for lost ask it first. A node that rejects the question, or whose
//! certificate is unknown, may still grant units. So whatever answers TLS at its address counts as running.

use clap::Args;
use futures::future::join_all;
use leasehold_transport::UnverifiedCertificate;

use super::Failure;

#[derive(Clone, Debug, Args)]
pub(super) struct OtherMachines {
    /// Confirms that this address of a lost node now belongs to another machine. May be repeated.
    #[arg(long, value_name = "HOST:PORT")]
    other_machine: Vec<String>,
}

impl OtherMachines {
    /// Takes the addresses of lost nodes that have not answered a request.
    pub(super) async fn require_no_stranger(&self, unanswered: Vec<String>) -> Result<(), Failure> {
        refuse(&self.answering_tls(unanswered).await)
    }

    /// Those of the addresses that answer TLS, unless the operator has named them.
    pub(super) async fn answering_tls(&self, mut addresses: Vec<String>) -> Vec<String> {
        addresses.retain(|address| !self.other_machine.contains(address));
        let probes = addresses.into_iter().map(async |address| {
            UnverifiedCertificate::fetch_at(&address).await.and(Some(address))
        });
        join_all(probes).await.into_iter().flatten().collect()
    }
}

pub(super) fn refuse(strangers: &[String]) -> Result<(), Failure> {
    let Some(address) = strangers.first() else { return Ok(()) };
    Err(Failure::failed(format!(
        "nothing was changed, because a server runs at {address}, and this command can't ask it which \
         node it is. Turn that machine off. If it is not the lost node, add --other-machine {}",
        strangers.join(" --other-machine ")
    )))
}

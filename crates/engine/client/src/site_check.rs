//! Finds out whether an engine reaches each site of its cluster. An engine uses one node, so it would otherwise learn
//! of a firewall only when its own site fails.
//!
//! The check uses connections of its own, and closes them afterwards.

use std::collections::BTreeSet;

use leasehold_wire::v1::EngineNode;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::config::Endpoint;
use crate::connection::{CallError, Dialer};
use crate::error::CheckError;

/// What [`crate::Client::check_sites`] has found for one site.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SiteCheck {
    pub site: String,
    pub reach: SiteReach,
    /// For people: the address that has answered, or else what is wrong.
    pub detail: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SiteReach {
    Answers,
    NoAnswer,
    /// Its address has led to another site, as that of a load balancer may.
    NotChecked,
}

impl SiteReach {
    /// `ANSWERS`, `NO_ANSWER` or `NOT_CHECKED`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Answers => "ANSWERS",
            Self::NoAnswer => "NO_ANSWER",
            Self::NotChecked => "NOT_CHECKED",
        }
    }
}

#[derive(Debug)]
pub(crate) struct SitePlan {
    pub(crate) dialer: Dialer,
    /// All nodes that the client knows.
    pub(crate) known: Vec<Endpoint>,
    pub(crate) learns_nodes: bool,
}

/// An address, and the site of the node that has answered there.
type Answer = (String, Result<String, CallError>);

impl SitePlan {
    pub(crate) async fn run(mut self) -> Result<Vec<SiteCheck>, CheckError> {
        let started_at = Instant::now();
        let mut attempts = JoinSet::new();
        let mut listed: Vec<EngineNode> = Vec::new();
        let mut answers: Vec<Answer> = Vec::new();
        let mut asked_count = 0;
        loop {
            for Endpoint { address, .. } in &self.known[asked_count..] {
                let Ok(node) = self.dialer.dial(address) else { continue };
                attempts.spawn(async move {
                    let (list, check) =
                        tokio::join!(node.list_nodes(), node.check_cluster(String::new()));
                    (list.unwrap_or_default(), (node.address().to_owned(), check.map(|it| it.site)))
                });
            }
            asked_count = self.known.len();
            let Some(Ok((list, answer))) = attempts.join_next().await else { break };
            answers.push(answer);
            if listed.is_empty() {
                listed = list;
                self.learn(&listed);
            }
        }
        let answering = answers.iter().filter_map(|(_, answer)| answer.as_ref().ok());
        let sites = BTreeSet::from_iter(listed.iter().map(|node| &node.site).chain(answering));
        if sites.is_empty() {
            let last = answers
                .pop()
                .and_then(|(_, answer)| answer.err())
                .map_or_default(|it| it.to_string());
            let tried_for_ms = started_at.elapsed().as_millis().try_into().unwrap_or(u64::MAX);
            return Err(CheckError::Unavailable { tried_for_ms, last });
        }
        Ok(sites.into_iter().map(|site| self.judge(site, &listed, &answers)).collect())
    }

    fn learn(&mut self, listed: &[EngineNode]) {
        for EngineNode { address, site } in listed.iter().filter(|_| self.learns_nodes) {
            if self.known.iter().all(|known| known.address != *address) {
                self.known.push(Endpoint { address: address.clone(), site: site.clone() });
            }
        }
    }

    fn judge(&self, site: &str, listed: &[EngineNode], answers: &[Answer]) -> SiteCheck {
        let is_of_site = |address: &str| {
            listed.iter().any(|node| node.address == address && node.site == site)
                || self.known.iter().any(|node| node.address == address && node.site == site)
        };
        let answering = answers.iter().find(|(_, answer)| answer.as_deref() == Ok(site));
        let (reach, detail) = match answering.or(answers.iter().find(|(it, _)| is_of_site(it))) {
            Some((address, Ok(own))) if own == site => (SiteReach::Answers, address.clone()),
            Some((address, Ok(other))) => {
                (SiteReach::NotChecked, format!("{address} has led to site {other}"))
            }
            Some((_, Err(error))) => (SiteReach::NoAnswer, error.to_string()),
            None => (
                SiteReach::NotChecked,
                "the engine has no address of this site, and learns none".to_owned(),
            ),
        };
        SiteCheck { site: site.to_owned(), reach, detail }
    }
}

//! Stale-read warnings for commands that show the cluster's replicated state.
//!
//! Without a Raft leader, the answering node gets no updates, so its state may be stale. Each such
//! command first fetches a [`LeaderCheck`], which warns on standard error if there is no leader.
//! The command then prints the stale result anyway, and exits with code 3 so that scripts notice.

use leasehold_display::format_duration;
use leasehold_health::leaderless_advice;
use leasehold_wire::v1;
use serde::Serialize;

use super::members::node_name;
use super::print::{Code, Effect, print_notice};
use super::{AdminTarget, Exit, Failure, Output};

/// Whether the cluster has a leader, as the answering node knows it.
#[derive(Debug, Default)]
pub(super) struct LeaderCheck {
    pub(super) leaderless: Option<LeaderlessStatus>,
}

/// A cluster without a leader.
#[derive(Debug, Serialize)]
pub(super) struct LeaderlessStatus {
    /// How old the shown state of the cluster is.
    #[serde(rename = "picture_age_ms")]
    state_age_ms: u64,
    /// The voters that answer, and those that don't.
    answering: Vec<u64>,
    silent: Vec<u64>,
    /// How many voters must reach each other, so that one can be elected.
    #[serde(rename = "needed")]
    quorum: u32,
    #[serde(skip)]
    answer: v1::Leaderless,
    /// The address of a node that has a leader, if the answering node is only cut off.
    #[serde(skip_serializing_if = "Option::is_none")]
    leader_seen_at: Option<String>,
}

/// The result of a command, with the additional JSON field `leaderless`.
#[derive(Serialize)]
struct LeaderCheckedOutput<'a, T> {
    /// `null` if there is a leader.
    leaderless: &'a Option<LeaderlessStatus>,
    #[serde(flatten)]
    content: &'a T,
}

/// What a node without a leader says, and where there is one.
pub(super) struct LeaderlessAnswer {
    pub(super) leaderless: v1::Leaderless,
    pub(super) leader_seen_at: Option<String>,
}

impl LeaderlessAnswer {
    /// Returns `None` if the node has a leader.
    pub(super) async fn fetch(target: &AdminTarget) -> Result<Option<Self>, Failure> {
        let mut client = target.client();
        let call = client.show_leader(v1::ShowLeaderRequest::default());
        let response = target.call(call).await?;
        let Some(leaderless) = response.leaderless else { return Ok(None) };
        let leader_seen_at = find_node_with_leader(target, &leaderless.voters).await;
        Ok(Some(Self { leaderless, leader_seen_at }))
    }
}

impl LeaderCheck {
    /// Asks the node for the leader. If there is none, warns on standard error before the command
    /// shows anything.
    pub(super) async fn fetch(target: &AdminTarget) -> Result<Self, Failure> {
        let leaderless = LeaderlessAnswer::fetch(target).await?.map(|answer| LeaderlessStatus {
            leader_seen_at: answer.leader_seen_at,
            ..answer.leaderless.into()
        });
        if let Some(leaderless) = &leaderless {
            print_notice(Code::NoLeader, &leaderless.text());
        }
        Ok(Self { leaderless })
    }

    pub(super) fn to_answer(&self) -> Option<LeaderlessAnswer> {
        let LeaderlessStatus { answer, leader_seen_at, .. } = self.leaderless.as_ref()?;
        Some(LeaderlessAnswer {
            leaderless: answer.clone(),
            leader_seen_at: leader_seen_at.clone(),
        })
    }

    pub(super) fn answer(&self) -> Option<&v1::Leaderless> {
        self.leaderless.as_ref().map(|leaderless| &leaderless.answer)
    }

    /// Prints a result like [`Output::print`]. In JSON, the field `leaderless` is added.
    ///
    /// # Errors
    /// As [`LeaderCheck::require_leader`].
    pub(super) fn print<T: Serialize>(
        &self,
        output: Output,
        content: &T,
        text: impl FnOnce(&T) -> String,
    ) -> Result<(), Failure> {
        self.print_after(output, None, content, text)
    }

    /// Like [`LeaderCheck::print`], for a command that may have made a change.
    pub(super) fn print_after<T: Serialize>(
        &self,
        output: Output,
        effect: Option<Effect>,
        content: &T,
        text: impl FnOnce(&T) -> String,
    ) -> Result<(), Failure> {
        let checked = LeaderCheckedOutput { leaderless: &self.leaderless, content };
        match effect {
            Some(effect) => output.print_change(effect, &checked, |checked| text(checked.content)),
            None => output.print(&checked, |checked| text(checked.content)),
        }?;
        self.require_leader()
    }

    /// # Errors
    /// If there is no leader. The error has no message, because `fetch` has printed the warning.
    pub(super) fn require_leader(&self) -> Result<(), Failure> {
        match self.leaderless {
            Some(_) => Err(Failure::silent(Exit::Unreachable)),
            None => Ok(()),
        }
    }
}

/// One node can't tell a lost quorum from its own isolation, but the operator may reach the others.
async fn find_node_with_leader(target: &AdminTarget, voters: &[v1::Voter]) -> Option<String> {
    let silent = voters.iter().filter(|voter| !voter.answers);
    let ask = |other: AdminTarget| async move {
        let request = v1::ShowLeaderRequest { skip_election_wait: true };
        other.client().show_leader(request).await.ok()?.into_inner().leader
    };
    let addresses = silent.map(|voter| voter.admin_address.clone()).collect();
    target.ask_others(addresses, ask).await.into_keys().next()
}

impl From<v1::Leaderless> for LeaderlessStatus {
    fn from(leaderless: v1::Leaderless) -> Self {
        let v1::Leaderless { picture_age_ms, voters, needed } = &leaderless;
        let answering =
            voters.iter().filter(|voter| voter.answers).map(|voter| voter.node_id).collect();
        let silent =
            voters.iter().filter(|voter| !voter.answers).map(|voter| voter.node_id).collect();
        Self {
            state_age_ms: *picture_age_ms,
            answering,
            silent,
            quorum: *needed,
            answer: leaderless,
            leader_seen_at: None,
        }
    }
}

impl LeaderlessStatus {
    pub(super) fn text(&self) -> String {
        let age = format_duration(self.state_age_ms);
        if let Some(address) = &self.leader_seen_at {
            return format!(
                "THIS NODE IS CUT OFF FROM THE LEADER. The state shown here is {age} old. The node at {address} has a \
                 leader, so the cluster needs no recovery: use `--admin {address}`, and repair the network between the nodes"
            );
        }
        let voter_count = self.answer.voters.len();
        let silent = match self.silent.len() {
            0 => String::new(),
            1 => format!(" {} does not answer.", format_node_ids(&self.silent)),
            _ => format!(" {} do not answer.", format_node_ids(&self.silent)),
        };
        let verb = if self.answering.len() == 1 { "answers" } else { "answer" };
        format!(
            "THERE IS NO LEADER. The state shown here is {age} old. {} {verb}.{silent} A new leader needs {} of the \
             {voter_count} voters. {}",
            format_node_ids(&self.answering),
            self.quorum,
            leaderless_advice(&self.answer, |id| format!("node {}", node_name(id)))
        )
    }

    /// Whether this node answers. Returns `None` if it is not a voter, and so was not asked.
    pub(super) fn is_node_reachable(&self, node: u64) -> Option<bool> {
        self.answer.voters.iter().find(|voter| voter.node_id == node).map(|voter| voter.answers)
    }

    /// Whether a node of this site answers. Returns `None` if the site has no voter.
    pub(super) fn is_site_reachable(&self, site: &str) -> Option<bool> {
        let site_voters = self.answer.voters.iter().filter(|voter| voter.site == site);
        site_voters.map(|voter| voter.answers).reduce(|any, answers| any || answers)
    }
}

/// Names nodes, such as `Nodes 1 and 3`.
fn format_node_ids(nodes: &[u64]) -> String {
    let names: Vec<String> = nodes.iter().copied().map(node_name).collect();
    match &names[..] {
        [] => "No node".to_owned(),
        [node] => format!("Node {node}"),
        [first @ .., last] => format!("Nodes {} and {last}", first.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::print::to_pretty_json;

    fn without_leader() -> LeaderlessStatus {
        let voter = |node_id, site: &str, answers| v1::Voter {
            node_id,
            site: site.to_owned(),
            answers,
            ..v1::Voter::default()
        };
        let voters = vec![voter(1, "east", true), voter(2, "west", false), voter(3, "west", false)];
        v1::Leaderless { picture_age_ms: 252_000, voters, needed: 2 }.into()
    }

    #[test]
    fn without_a_leader_a_command_says_how_old_its_result_is_and_which_nodes_answer() {
        let text = without_leader().text();
        let start = "THERE IS NO LEADER. The state shown here is 4m 12s old. Node 1 answers. Nodes 2 and 3 do not answer. A \
                     new leader needs 2 of the 3 voters. Start node 2, node 3, or else";
        assert!(text.starts_with(start) && text.contains("recover --lost 2,3 --dry-run"), "{text}");
        let leader_check = LeaderCheck { leaderless: Some(without_leader()) };
        assert_eq!(leader_check.require_leader().unwrap_err().exit(), Exit::Unreachable);
        assert!(LeaderCheck::default().require_leader().is_ok());
    }

    #[test]
    fn the_json_of_shared_state_has_a_field_about_the_missing_leader() {
        #[derive(Serialize)]
        struct Content {
            sets: Vec<u64>,
        }
        let json = |leaderless| {
            let checked =
                LeaderCheckedOutput { leaderless: &leaderless, content: &Content { sets: vec![] } };
            let json: serde_json::Value =
                serde_json::from_str(&to_pretty_json(&checked).unwrap()).unwrap();
            json
        };
        let expected = serde_json::json!({ "schema": 1, "leaderless": null, "sets": [] });
        assert_eq!(json(None), expected);
        let leaderless = &json(Some(without_leader()))["leaderless"];
        assert_eq!(
            *leaderless,
            serde_json::json!(
                { "picture_age_ms": 252_000, "answering": [1], "silent": [2, 3], "needed": 2 }
            )
        );
    }
}

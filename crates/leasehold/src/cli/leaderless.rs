//! What commands that show the cluster's shared state say if there is no leader. Then the answering
//! node only knows how things were when there last was one.

use leasehold_proto::v1;
use serde::Serialize;

use super::print::print_notice;
use super::timespan::words;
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
    picture_age_ms: u64,
    /// The voters that answer, and those that don't.
    answering: Vec<u64>,
    silent: Vec<u64>,
    /// How many voters must reach each other, so that one can be elected.
    needed: u32,
    #[serde(skip)]
    voters: Vec<v1::Voter>,
}

/// The result of a command, with what is said of the leader.
#[derive(Serialize)]
struct LeaderCheckedOutput<'a, T> {
    /// `null` if there is a leader.
    leaderless: &'a Option<LeaderlessStatus>,
    #[serde(flatten)]
    content: &'a T,
}

impl LeaderCheck {
    /// Asks the node for the leader. If there is none, says so on standard error, before the command
    /// shows anything.
    pub(super) async fn fetch(target: &AdminTarget) -> Result<Self, Failure> {
        let mut client = target.client();
        let asked = client.show_leader(v1::ShowLeaderRequest {});
        // A node with an older version does not know the request, and can't say more.
        let answer = target.call_if_supported(asked).await?.unwrap_or_default();
        let picture = Self { leaderless: answer.leaderless.map(LeaderlessStatus::from) };
        if let Some(leaderless) = &picture.leaderless {
            print_notice(&leaderless.text());
        }
        Ok(picture)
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
        let shared = LeaderCheckedOutput { leaderless: &self.leaderless, content };
        output.print(&shared, |shared| text(shared.content))?;
        self.require_leader()
    }

    /// # Errors
    /// There is no leader. The command has said so already.
    pub(super) fn require_leader(&self) -> Result<(), Failure> {
        match self.leaderless {
            Some(_) => Err(Failure::silent(Exit::Unreachable)),
            None => Ok(()),
        }
    }
}

impl From<v1::Leaderless> for LeaderlessStatus {
    fn from(leaderless: v1::Leaderless) -> Self {
        let v1::Leaderless { picture_age_ms, voters, needed } = leaderless;
        let of = |answers| {
            let of = voters.iter().filter(|voter| voter.answers == answers);
            of.map(|voter| voter.node_id).collect()
        };
        Self { picture_age_ms, answering: of(true), silent: of(false), needed, voters }
    }
}

impl LeaderlessStatus {
    pub(super) fn text(&self) -> String {
        let (age, all) = (words(self.picture_age_ms), self.voters.len());
        let silent = match self.silent.len() {
            0 => String::new(),
            1 => format!(" {} does not answer.", format_node_ids(&self.silent)),
            _ => format!(" {} do not answer.", format_node_ids(&self.silent)),
        };
        let verb = if self.answering.len() == 1 { "answers" } else { "answer" };
        format!(
            "THERE IS NO LEADER. The state shown here is {age} old. {} {verb}.{silent} A new leader needs {} of the {all} \
             voters: start the nodes that do not answer, or repair the network between the nodes",
            format_node_ids(&self.answering),
            self.needed
        )
    }

    /// Whether this node answers. `None`: it has no vote, and was not asked.
    pub(super) fn is_node_reachable(&self, node: u64) -> Option<bool> {
        self.voters.iter().find(|voter| voter.node_id == node).map(|voter| voter.answers)
    }

    /// Whether a node of this site answers. `None`: none of them has a vote.
    pub(super) fn is_site_reachable(&self, site: &str) -> Option<bool> {
        let there = self.voters.iter().filter(|voter| voter.site == site);
        there.map(|voter| voter.answers).reduce(|any, answers| any || answers)
    }
}

/// Names nodes, such as `Nodes 1 and 3`.
fn format_node_ids(nodes: &[u64]) -> String {
    let names: Vec<String> = nodes.iter().map(u64::to_string).collect();
    match &names[..] {
        [] => "No node".to_owned(),
        [one] => format!("Node {one}"),
        [first @ .., last] => format!("Nodes {} and {last}", first.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::print::to_pretty_json;

    fn without_leader() -> LeaderlessStatus {
        let voter =
            |node_id, site: &str, answers| v1::Voter { node_id, site: site.to_owned(), answers };
        let voters = vec![voter(1, "east", true), voter(2, "west", false), voter(3, "west", false)];
        v1::Leaderless { picture_age_ms: 252_000, voters, needed: 2 }.into()
    }

    #[test]
    fn without_a_leader_a_command_says_how_old_its_result_is_and_which_nodes_answer() {
        assert_eq!(
            without_leader().text(),
            "THERE IS NO LEADER. The state shown here is 4m 12s old. Node 1 answers. Nodes 2 and 3 do not answer. A new \
             leader needs 2 of the 3 voters: start the nodes that do not answer, or repair the network between the nodes"
        );
        let picture = LeaderCheck { leaderless: Some(without_leader()) };
        assert_eq!(picture.require_leader().unwrap_err().exit(), Exit::Unreachable);
        assert!(LeaderCheck::default().require_leader().is_ok());
    }

    #[test]
    fn the_json_of_shared_state_has_a_field_about_the_missing_leader() {
        #[derive(Serialize)]
        struct Content {
            sets: Vec<u64>,
        }
        let json = |leaderless| {
            let shared =
                LeaderCheckedOutput { leaderless: &leaderless, content: &Content { sets: vec![] } };
            let json: serde_json::Value =
                serde_json::from_str(&to_pretty_json(&shared).unwrap()).unwrap();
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

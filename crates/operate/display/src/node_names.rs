//! The admin API calls nodes by their ids, which are long random numbers. People know them by their names.

use std::collections::BTreeMap;

/// The nodes' names by id.
#[derive(Clone, Debug, Default)]
pub struct NodeNames(BTreeMap<u64, String>);

impl FromIterator<(u64, String)> for NodeNames {
    /// A node that has only the default name, such as `node-1`, stays `node 1`.
    fn from_iter<Names: IntoIterator<Item = (u64, String)>>(names: Names) -> Self {
        Self(names.into_iter().filter(|(id, name)| *name != format!("node-{id}")).collect())
    }
}

impl NodeNames {
    /// The node's name, or else its id.
    #[must_use]
    pub fn of(&self, id: u64) -> String {
        self.0.get(&id).cloned().unwrap_or_else(|| id.to_string())
    }

    /// Turns `node 1` into `node east-1`, also in lists such as `nodes 1, 2 and 3`. Commands in
    /// backticks, and numbers that are no node's id, stay as they are.
    #[must_use]
    pub fn in_text(&self, text: &str) -> String {
        let mut named = String::with_capacity(text.len());
        let mut expected = ExpectedWord::Nothing;
        let mut is_command = false;
        for word in text.split_inclusive([' ', '\n']) {
            let bare =
                word.trim_end_matches([' ', '\n', ',', '.', ':', ';', ')']).trim_end_matches("'s");
            let punctuation = &word[bare.len()..];
            let id = bare.parse().ok().filter(|_| expected != ExpectedWord::Nothing && !is_command);
            let node = id.and_then(|id| self.0.get(&id));
            named.extend([node.map_or(bare, String::as_str), punctuation]);
            is_command ^= word.matches('`').count() % 2 == 1;
            let continues_list =
                word == "and " || (node.is_some() && matches!(punctuation, " " | ", "));
            expected = match word.trim_start_matches('(') {
                "node " | "Node " => ExpectedWord::Id,
                "nodes " | "Nodes " | "nodes: " => ExpectedWord::List,
                _ if expected == ExpectedWord::List && continues_list => ExpectedWord::List,
                _ => ExpectedWord::Nothing,
            };
        }
        named
    }
}

/// What a number would mean as the next word.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ExpectedWord {
    Nothing,
    Id,
    List,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_ids_of_nodes_become_names() {
        let names = (1..=3).map(|id| (id, format!("n{id}"))).chain([(12, "node-12".to_owned())]);
        let names = NodeNames::from_iter(names);
        for (text, expected) in [
            ("Node 1: repair node 2\nnode 3.", "Node n1: repair node n2\nnode n3."),
            ("nodes 1, 2 and 3 have 2 units", "nodes n1, n2 and n3 have 2 units"),
            ("node 1, 2 units (node 3's)", "node n1, 2 units (node n3's)"),
            ("`x node 1 y` at node 1", "`x node 1 y` at node n1"),
            ("node 12, node 1.2.3.4, inode 1, é", "node 12, node 1.2.3.4, inode 1, é"),
        ] {
            assert_eq!(names.in_text(text), expected);
        }
    }
}

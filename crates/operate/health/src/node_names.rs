//! The admin API calls nodes by their ids, as commands do. Screens call them by their names.

use crate::overview::ClusterOverview;

impl ClusterOverview {
    /// Turns `node 1` into `node east-1`, also in lists such as `nodes 1, 2 and 3`. Commands in
    /// backticks, and numbers that are no node's id, stay as they are.
    pub fn name_nodes(&self, text: &str) -> String {
        let mut named = String::with_capacity(text.len());
        let mut expected = ExpectedWord::Nothing;
        let mut is_command = false;
        for word in text.split_inclusive(' ') {
            let bare = word.trim_end_matches([' ', ',', '.', ':', ';', ')']).trim_end_matches("'s");
            let punctuation = &word[bare.len()..];
            let id = bare.parse().ok().filter(|_| expected != ExpectedWord::Nothing && !is_command);
            let node = id.and_then(|id| self.node(id));
            named.extend([node.map_or(bare, |node| node.name.as_str()), punctuation]);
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
    use leasehold_wire::v1::LeaseState;

    use crate::concerns::tests::overview;

    #[test]
    fn only_the_ids_of_nodes_become_names() {
        let overview = overview(&[LeaseState::Live; 3]);
        for (text, expected) in [
            ("Node 1: repair node 2.", "Node n1: repair node n2."),
            ("nodes 1, 2 and 3 have 2 units", "nodes n1, n2 and n3 have 2 units"),
            ("node 1, 2 units (node 3's)", "node n1, 2 units (node n3's)"),
            ("`x node 1 y` at node 1", "`x node 1 y` at node n1"),
            ("node 12, node 1.2.3.4, inode 1, é", "node 12, node 1.2.3.4, inode 1, é"),
        ] {
            assert_eq!(overview.name_nodes(text), expected);
        }
    }
}

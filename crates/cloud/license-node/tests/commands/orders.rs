//! Renewals of all sets, and the words in which orders and their errors are shown.

use crate::fixture::TestLicenseNode;

/// Orders a set with 200 units of `asr.tier1` for whole years. `terms` are further lines of TOML.
fn order_set(node: &TestLicenseNode, reference: &str, name: &str, years: [u32; 2], terms: &str) {
    let [first, last] = years;
    let set = format!(
        "[[sets]]\nname = \"{name}\"\nstarts = \"{first}-01-01\"\ncontract_end = \"{last}-12-31\"\n\
         maintenance_until = \"{last}-12-31\"\n{terms}\n\
         features = [{{ feature = \"asr.tier1\", units = 200 }}]\n"
    );
    node.write("set.toml", set);
    node.type_in(&format!("order place 1 --reference {reference} --sets set.toml"));
}

#[test]
fn all_sets_are_renewed_in_one_order_that_can_be_repeated_and_undone() {
    let node = TestLicenseNode::open();
    order_set(&node, "spare", "spare", [2026, 2030], "kind = \"backup\"\ncovers = [\"any\"]");
    let sets = || node.json("installation show 1")["sets"].to_string();
    let renewal = "order place 1 --reference renewal --contract-end 2031-12-31";
    let preview = node.type_in(&format!("{renewal} --renew production --dry-run"));
    assert!(preview.contains("set spare stays behind: it ends on 2030-12-31"), "{preview}");
    assert!(preview.contains("maintenance of production stays behind"), "{preview}");

    let renewal = format!("{renewal} --renew-all --maintenance-until 2031-12-31");
    assert!(!node.type_in(&renewal).contains("stays behind"));
    assert_eq!(sets().matches("2031-12-31").count(), 4);
    assert!(node.type_in(&renewal).contains("unchanged"));
    node.type_in("order place 1 --reference back --undo renewal --accept-losses");
    assert_eq!(sets().matches("2030-12-31").count(), 4);
    assert!(node.type_in(&renewal).contains("was undone"));
}

#[test]
fn each_order_is_described_even_if_it_changes_only_terms() {
    let node = TestLicenseNode::open();
    order_set(&node, "home", "production", [2026, 2030], "kind = \"production\"\nhome = \"east\"");
    order_set(&node, "spare", "spare", [2026, 2030], "kind = \"backup\"\ncovers = [\"east\"]");
    node.type_in("order place 1 --reference days --contact-days 90");
    node.type_in("order place 1 --reference all --renew-all --maintenance-until 2031-12-31");
    let (orders, table) = (node.json("order list 1"), node.type_in("order list 1"));
    let expected = [
        "production: 200 asr.tier1, 2026-01-01 to 2030-12-31",
        "production: at home in east (was: no home)",
        "spare: 200 asr.tier1, 2026-01-01 to 2030-12-31, backup set, covers east",
        "90 days without contact",
        "all sets: maintenance until 2031-12-31",
    ];
    for (index, description) in expected.into_iter().enumerate() {
        assert_eq!(orders[index]["description"], description);
        assert!(table.contains(description), "{table}");
    }
    assert_eq!(orders[0]["changes"], "set production as given");
}

#[test]
fn an_error_names_the_term_that_is_in_the_way() {
    let node = TestLicenseNode::open();
    order_set(&node, "next", "production", [2031, 2031], "kind = \"production\"");
    node.type_in("order place 1 --reference less --units production-2031-01-01:asr.tier1=-190 --accept-losses");
    let term = "in the term of production from 2031-01-01 to 2031-12-31, asr.tier1";
    for (options, expected) in [
        ("--units production:asr.tier1=-20", term),
        ("--units production:asr.tier1=-10", term),
        ("--renew production --contract-end 2030-06-30", "term of production starts on 2031-01-01"),
    ] {
        node.assert_refuses(&format!("order place 1 --reference wrong {options}"), expected);
    }
}

#[test]
fn a_late_renewal_names_the_set_that_has_ended() {
    let node = TestLicenseNode::open();
    let yesterday = leasehold_office::calendar::today().unwrap().add_days(-1).unwrap();
    order_set(&node, "add-on", "extra", [2026, 2030], "kind = \"production\"");
    node.type_in(&format!("order place 1 --reference cut --renew production --contract-end {yesterday} --accept-losses"));
    let renewal = "order place 1 --reference late --renew-all --contract-end 2031-12-31";
    node.assert_refuses(renewal, &format!("production ended on {yesterday}: add --also SET"));
    let renewal = format!("{renewal} --also production --except extra");
    assert!(
        node.type_in(&renewal).contains(&format!("production: last day {yesterday} → 2031-12-31"))
    );
    assert!(node.type_in(&renewal).contains("unchanged"));
    assert!(
        node.list_orders()
            .contains("all sets, also production, except extra: contract until 2031-12-31")
    );
}

#[test]
fn a_pasted_reference_or_name_is_the_same() {
    let node = TestLicenseNode::open();
    let order = |reference| {
        node.run(&[
            "order",
            "place",
            "1",
            "--reference",
            reference,
            "--units",
            "production:asr.tier1=+20",
        ])
    };
    order(" PO-4712");
    for pasted in ["PO-4712", "po-4712 ", "PO\u{2013}4712\u{a0}", "PO-4712\r\n"] {
        assert!(order(pasted).contains("unchanged"), "{pasted:?}");
    }
    assert!(
        node.type_in("order place 1 --reference back --undo po-4712 --accept-losses")
            .contains("220 → 200")
    );
    let keep = |name| node.run(&["customer", "keep", name, "--contact", "Eve"]);
    keep("Mu\u{308}ller  AG");
    assert!(keep("MÜLLER AG ").starts_with("customer 2"));
    node.run(&["installation", "add", "--customer", "müller ag"]);
    assert!(node.type_in("installation show muller").contains("Müller AG"));
    assert!(keep("Muller AG").contains("another customer is called \"Müller AG\""));
}

#[tokio::test]
async fn stored_spellings_stay_apart_and_are_named() {
    let node = TestLicenseNode::open();
    node.type_in("order place 1 --reference second --units production:asr.tier1=+20");
    let _database = node
        .execute(
            "UPDATE orders SET reference = 'First ' WHERE reference = 'second';
             INSERT INTO customers (id, name, contact) VALUES (7, 'BANK', 'Bob')",
        )
        .await;
    let shown = node.type_in("installation show 1");
    for namesakes in [r#"orders "first", "First " differ"#, r#"customers "BANK", "Bank" differ"#] {
        assert!(shown.contains(namesakes), "{shown}");
    }
    node.assert_refuses("customer keep bank --contact Eve", r#"may mean any of "BANK", "Bank""#);
    node.assert_refuses("order place 1 --reference back --undo FIRST", "type one exactly");
    node.run(&[
        "order",
        "place",
        "1",
        "--reference",
        "back",
        "--undo",
        "First ",
        "--accept-losses",
    ]);
    node.type_in("customer rename BANK Other");
    assert!(!node.type_in("installation show 1").contains("differ"));
}

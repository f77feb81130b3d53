//! A golden-file test that generates the manual's reference of `license-node`.

use clap::{Arg, CommandFactory};
use leasehold_help::reference::{append_arguments, append_groups, assert_up_to_date};

use crate::{Arguments, GROUPS};

const PAGE_PATH: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/license-node-cli.md");

const PAGE_HEADER: &str = "\
# Commands of license-node

<!-- Written by a test from the program's definitions: change those, not this page. -->

`license-node` is the vendor's program. `license-node COMMAND --help` shows the same texts as this page.

## Exit codes

| code | meaning |
|---|---|
| 0 | done |
| 1 | refused or failed; standard error says why, and no new file is left |
| 2 | the command line is wrong |
| 3 | silent: some clusters have stopped reporting |

## Options of all commands

";

#[test]
fn the_reference_of_commands_is_up_to_date() {
    let mut program = Arguments::command();
    program.build();
    let mut page = PAGE_HEADER.to_owned();
    append_arguments(&mut page, &program, Arg::is_global_set);
    append_groups(&mut page, &program, GROUPS, |argument| !argument.is_global_set());
    assert_up_to_date(PAGE_PATH, &page);
}

# To be sourced: what the tests in real hosts share.
#
#   $root        the repository
#   $packages    the folder with the packages
#   $work        a temporary folder, which is removed at exit
#
# At exit, the test's background jobs and its node are stopped.
# shellcheck shell=bash
set -euo pipefail
root=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../../..")
# shellcheck disable=SC2034 # the tests use it
packages=$(realpath -m "${LEASEHOLD_PACKAGES:-$root/target/packages}")
work=$(mktemp -d)
PATH=$root/target/debug:$PATH
# The profile or the certificates of a real cluster must not reach the development node.
unset "${!LEASEHOLD_@}"
# shellcheck source=tests/support/wait.sh
. "$root/tests/support/wait.sh"
trap clean_up EXIT

fail() { # MESSAGE
    echo "${0##*/}: $*" >&2
    exit 1
}

# Starts a development node, and exports its addresses. The options are those of `leasehold serve --dev`.
# The node is no job of this shell, so `wait` does not wait for it.
# shellcheck disable=SC2120 # the options are optional
start_node() { # [OPTION...]
    leasehold serve --dev --free-ports "$@" >"$work/node.json" 2>"$work/node.log" &
    node_pid=$!
    disown
    wait_until 60 grep --quiet --no-messages '}$' "$work/node.json"
    LEASEHOLD_ENGINES=$(sed 's/.*"engines":"\([^"]*\)".*/\1/' "$work/node.json")
    LEASEHOLD_ADMIN=$(sed 's/.*"admin":"\([^"]*\)".*/\1/' "$work/node.json")
    export LEASEHOLD_ENGINES LEASEHOLD_ADMIN
}

# Repeats a command until it succeeds. The test fails if that takes too long.
wait_until() { # SECONDS COMMAND...
    succeeds_within "$@" || fail "\`${*:2}\` did not succeed within $1 s"
}

# Waits until the bill has exactly so many recognitions of asr.tier1. Nodes pass their counts on every 10 s.
expect_bill() { # RECOGNITIONS
    succeeds_within 30 prints "$1" billed_recognitions ||
        fail "the bill has $(billed_recognitions) recognitions: expected $1"
}

# Waits until no unit is in use. It gives up long before a forgotten checkout expires, which takes 30 s.
expect_all_free() {
    succeeds_within 10 prints 0 units_in_use || fail "$(units_in_use) units are in use: expected 0"
}

billed_recognitions() {
    leasehold usage totals --csv --plain-text |
        awk -F , '$1 == "asr.tier1" && $3 == "recognitions" { sum += $4 } END { print sum + 0 }'
}

units_in_use() {
    leasehold status --output json --plain-text | python3 -c '
import json, sys
print(sum(pool["in_use"] for pool in json.load(sys.stdin)["pools"]))'
}

prints() { # TEXT COMMAND...
    local printed
    printed=$("${@:2}") && [ "$printed" = "$1" ]
}

clean_up() {
    local pid
    for pid in $(jobs -pr) ${node_pid:-}; do
        kill "$pid" 2>/dev/null || continue
        succeeds_within 10 has_ended "$pid" || kill -KILL "$pid"
    done
    rm -rf "$work"
}

# To be sourced: what the tests of packages and of Kubernetes share. It sets no trap.
#
#   $root        the repository
#   $PROGRAMS    the folder with `leasehold` and `license-node`, by default target/release
#   $FEATURE     the feature that the vendor sells and the engines check out
#   $UNITS       how many of its units the vendor sells
#
# vendor.sh has the functions for the vendor, and load.sh those for the engines.
# shellcheck shell=bash
set -euo pipefail
root=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../../../..")
PROGRAMS=$(realpath -m "${PROGRAMS:-$root/target/release}")
FEATURE=asr.tier1
UNITS=30

# shellcheck source=tests/support/wait.sh
. "$root/tests/support/wait.sh"
# shellcheck source=tests/system/install/common/vendor.sh
. "$root/tests/system/install/common/vendor.sh"
# shellcheck source=tests/system/install/common/load.sh
. "$root/tests/system/install/common/load.sh"

fail() { # MESSAGE
    echo "FAILED: $*" >&2
    exit 1
}

step() { # TITLE
    printf '%4d s  %s\n' "$SECONDS" "$*"
}

# Repeats a command until it succeeds. The test fails if that takes too long.
wait_until() { # SECONDS COMMAND...
    succeeds_within "$@" || fail "\`${*:2}\` did not succeed within $1 s"
}

# Sourced by lib.sh: engines that want more units than the cluster has, and the verdict on what they saw.
#
#   leasehold certs issue engine=engine --authority cluster/authority.secret --out "$work/engine"
#   start_load "$work/load" a:7400,b:7400,c:7400 "$work/engine"
#   ... restart nodes
#   as_node_removal replace_a_node
#   finish_load
#
# The engines are crates/engine/client/examples/calls.rs: $PROGRAMS/calls, or else the development build. They run in
# the caller's network, and must resolve the nodes' names there. One engine holds calls for the whole run, which
# survive only if they are renewed. Two others make short calls, and take each unit that becomes free. So a unit
# that is granted twice shows as one call too many.
# shellcheck shell=bash

LONG_CALLS=${LONG_CALLS:-10}
# Longer than any test.
LONG_CALL_S=86400
# Of each of the two engines. Together with the long calls, they want 46 units. One alone must not want all of the
# 20 free units: it takes each again as it returns it, and callers that don't wait get no turn.
SHORT_CALLS=18
# A checkout lasts 30 s. So a call that a fault has cut off from its renewals shows only this much later.
# The rest shows that frozen units are released in time.
AFTERMATH_S=36

# Starts the engines, and returns when they are calling. Their logs go into the new folder DIR. CERTIFICATES is a
# folder with ca.pem, engine.pem and engine-key.pem.
start_load() { # DIR HOST:PORT,... CERTIFICATES
    load_dir=$1
    load_pids=()
    load_input_pids=()
    load_faults=()
    mkdir "$load_dir"
    if [ "$LONG_CALLS" -gt 0 ]; then
        start_engine long "$2" "$3" "$LONG_CALLS" "$FEATURE" "$LONG_CALL_S"
        wait_for_calls long "$LONG_CALLS"
    fi
    start_engine short-1 "$2" "$3" "$SHORT_CALLS" "$FEATURE"
    start_engine short-2 "$2" "$3" "$SHORT_CALLS" "$FEATURE"
    wait_for_calls short-1 "$SHORT_CALLS"
    wait_for_calls short-2 "$SHORT_CALLS"
}

# Runs a command that removes or replaces a node.
as_node_removal() { # COMMAND...
    as_fault --removal "$@"
}

# Runs a command that makes nodes fail without a warning.
as_site_loss() { # COMMAND...
    as_fault --loss "$@"
}

# The judge takes all other faults for planned stops.
as_fault() { # JUDGE-OPTION COMMAND...
    load_faults+=("$1" "$(engine_time_ms)")
    "${@:2}"
    load_faults+=("$(engine_time_ms)")
}

# The steady clock of crates/base/clock.
engine_time_ms() {
    python3 -c 'from time import CLOCK_BOOTTIME, CLOCK_MONOTONIC, CLOCK_MONOTONIC_RAW, clock_gettime as read
print(int(1000 * (read(CLOCK_MONOTONIC_RAW) + read(CLOCK_BOOTTIME) - read(CLOCK_MONOTONIC))))'
}

# Lets the engines run through the aftermath of the last fault, stops them, and fails unless the judge is content.
# shellcheck disable=SC2120 # the options are optional
finish_load() { # [JUDGE-OPTION...]
    sleep "$AFTERMATH_S"
    stop_load
    judge_load "$@" || fail "the engines' logs are in $load_dir"
    if UNITS=$((UNITS - 1)) judge_load "$@" >/dev/null 2>&1; then
        fail "the judge accepts one call too many"
    fi
}

judge_load() { # [JUDGE-OPTION...]
    "$root/tests/system/install/common/judge.py" --units "$UNITS" "${load_faults[@]}" "$@" "$load_dir"/*.calls
}

# Does nothing if no engines run, so a trap can call it.
stop_load() {
    local pid
    for pid in "${load_input_pids[@]}"; do
        kill "$pid" 2>/dev/null || true
    done
    for pid in "${load_pids[@]}"; do
        succeeds_within 20 has_ended "$pid" || kill -KILL "$pid"
    done
    load_pids=()
    load_input_pids=()
}

# An engine ends in order when its input closes. So `sleep` holds a pipe open until `stop_load` ends it.
start_engine() { # NAME ARGUMENT...
    local files=$load_dir/$1 engine=$PROGRAMS/calls
    [ -x "$engine" ] || engine=$root/target/debug/examples/calls
    mkfifo "$files.input"
    sleep "$LONG_CALL_S" >"$files.input" 2>&1 &
    load_input_pids+=($!)
    disown
    "$engine" "${@:2}" >"$files.calls" 2>"$files.errors" <"$files.input" &
    load_pids+=($!)
    disown
}

wait_for_calls() { # NAME COUNT
    succeeds_within 60 has_begun_calls "$@" ||
        fail "the engine $1 did not get $2 licenses within 60 s: $(cat "$load_dir/$1.errors")"
}

has_begun_calls() { # NAME COUNT
    [ -e "$load_dir/$1.calls" ] && [ "$(grep --count '^began' "$load_dir/$1.calls")" -ge "$2" ]
}

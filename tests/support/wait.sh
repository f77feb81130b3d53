# To be sourced: waiting for conditions, for the tests that are shell scripts.
# shellcheck shell=bash

succeeds_within() { # SECONDS COMMAND...
    local deadline_s=$((SECONDS + $1))
    until "${@:2}"; do
        [ "$SECONDS" -le "$deadline_s" ] || return 1
        sleep 0.2
    done
}

has_ended() { # PID
    ! kill -0 "$1" 2>/dev/null
}

# To be sourced in place of ../../lib.sh: what the tests in Python's hosts share.
#
# PYTHONS names the interpreters to try, by default python3.
# shellcheck shell=bash
# shellcheck source=tests/system/hosts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../../lib.sh"
# shellcheck disable=SC2034 # the tests use it
read -ra pythons <<<"${PYTHONS:-python3}"
python=$work/venv/bin/python
export PYTHONPATH=$root/tests/system/hosts/files/${0##*/} PYTHONDONTWRITEBYTECODE=1

# Makes $python a new environment with the wheel.
install_wheel() { # INTERPRETER [PACKAGE==VERSION...]
    "$1" -m venv --clear "$work/venv"
    "$python" -m pip install --quiet --disable-pip-version-check "$packages"/leasehold-*.whl "${@:2}"
}

# Starts a server on a free port, and sets $server_pid and $url. Its log is $work/server.log.
start_server() { # COMMAND...
    local pattern='http://127\.0\.0\.1:[1-9][0-9]*'
    : >"$work/server.log"
    "$@" >"$work/server.log" 2>&1 &
    server_pid=$!
    succeeds_within 60 grep --quiet "$pattern" "$work/server.log" || fail_with_log "$* has not started"
    url=$(grep --only-matching --max-count 1 "$pattern" "$work/server.log")
}

# Sends SIGTERM. The server and its workers must end without an exception or a crash.
stop_server() { # EXIT-CODE
    local code=0
    kill -TERM "$server_pid"
    wait_until 60 has_ended "$server_pid"
    wait "$server_pid" || code=$?
    [ "$code" = "$1" ] || fail_with_log "the server has ended with $code: expected $1"
    ! grep --quiet --extended-regexp 'Traceback|SIGSEGV|SIGABRT|SIGKILL' "$work/server.log" ||
        fail_with_log "the server has logged a failure"
}

get() { # PATH
    curl --silent --fail --noproxy '*' --max-time 30 "$url$1" || fail_with_log "GET $1 has failed"
}

fail_with_log() { # MESSAGE
    cat "$work/server.log" >&2
    fail "$1"
}

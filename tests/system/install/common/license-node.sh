# To be sourced after lib.sh: what surrounds an installed License Node, which is a PostgreSQL server, a CA and a
# customer's cluster. The caller is in $work, and has network, mount and PID namespaces and a /run of its own.
# shellcheck shell=bash disable=SC2154 # the caller sets $work

POSTGRES=/run/test-postgres

# Writes ca.crt, and tls.crt with tls.key.
make_certificate() { # SUBJECT-ALT-NAMES
    local request=(openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days 90)
    "${request[@]}" -subj /CN=ca -keyout ca.key -out ca.crt 2>/dev/null
    "${request[@]}" -subj /CN=vendor -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key \
        -addext "subjectAltName=$1" -addext basicConstraints=CA:FALSE -addext extendedKeyUsage=serverAuth 2>/dev/null
}

# Starts a server with the empty databases `first` and `second`. It demands TLS and $postgres_password.
create_postgres() { # IP
    postgres_address=$1
    postgres_password=$(openssl rand -hex 12)
    install -d -o postgres "$POSTGRES"
    as_postgres initdb --no-sync --encoding UTF8 --locale C --auth trust
    install -m 0600 -o postgres tls.crt "$POSTGRES/server.crt"
    install -m 0600 -o postgres tls.key "$POSTGRES/server.key"
    printf '%s\n' "listen_addresses = '$1'" "unix_socket_directories = '$POSTGRES'" 'ssl = on' \
        'dynamic_shared_memory_type = mmap' >>"$POSTGRES/postgresql.conf"
    printf '%s\n' 'local all postgres peer' 'hostssl all licenses samenet scram-sha-256' >"$POSTGRES/pg_hba.conf"
    as_postgres pg_ctl start
    as_postgres psql --host "$POSTGRES" --command "CREATE USER licenses PASSWORD '$postgres_password'" \
        --command 'CREATE DATABASE first OWNER licenses' --command 'CREATE DATABASE second OWNER licenses'
}

as_postgres() { # PROGRAM ARGUMENT...
    local folders=(/usr/lib/postgresql/*/bin)
    setpriv --reuid postgres --regid postgres --clear-groups \
        env --ignore-environment --chdir=/ PGDATA="$POSTGRES" "${folders[-1]}/$1" "${@:2}" >>"$work/postgres.log" 2>&1
}

postgres_url() { # DATABASE CA-FILE
    echo "postgres://licenses:$postgres_password@$postgres_address/$1?sslmode=verify-full&sslrootcert=$2"
}

# Starts a cluster of one node, which enrolls and grants a license.
enroll_customer() { # ROOT-PUBLIC-KEY URL CODE
    customer setup --out customer --trust "$1" 127.0.0.1=east >/dev/null
    env --ignore-environment "$PROGRAMS/leasehold" serve --config customer/nodes/127.0.0.1/node.toml >customer/log 2>&1 &
    disown
    customer cloud enroll --wait 2m --url "$2" "$3" >/dev/null
    wait_until 60 customer checkout "$FEATURE" >/dev/null
}

customer() { # ARGUMENT...
    timeout 150 env --ignore-environment HOME="$work" USER=alice "$PROGRAMS/leasehold" "$@" --profile customer
}

fetch() { # CURL-ARGUMENT...
    curl --fail --silent --noproxy '*' --max-time 20 --cacert "$work/ca.crt" "$@"
}

# Whether a command succeeds, and prints this text among others.
mentions() { # TEXT COMMAND...
    local printed
    printed=$("${@:2}") && [[ $printed == *"$1"* ]]
}

# Sourced by `run`: two License Nodes on PostgreSQL, `vendor` from the .deb and `red` from the .rpm. PostgreSQL,
# Prometheus and a customer's cluster run on this machine.
# shellcheck shell=bash disable=SC2154 # `run` and ../common set the variables
# shellcheck source=tests/system/install/common/license-node.sh
. "$root/tests/system/install/common/license-node.sh"

test_license_node() {
    cd "$work" || return
    unset "${!LICENSE_NODE_@}" "${!PG@}"
    boot_machines vendor red
    make_certificate "DNS:vendor.example,DNS:red.example,IP:$NETWORK.1"
    create_postgres "$NETWORK.1"
    install_first_server
    install_second_server
    check_password_is_private
    start_prometheus
    check_database_outage
    check_key_rotation
    check_metric_names
    check_move_to_sqlite
}

install_first_server() {
    step "From the .deb: a server with PostgreSQL and the office, at which a cluster enrolls"
    install_deb vendor 1 license-node
    on vendor systemctl start license-node-backup.service
    on vendor ls /usr/share/license-node/openapi.yaml >/dev/null
    configure_server vendor
    license_node init >/dev/null
    on vendor mv /var/lib/license-node/keys/root.private.pem /var/tmp
    on vendor systemctl --quiet enable --now license-node
    on vendor cat /var/lib/license-node/keys/root.public.pem >root.public.pem
    activation_code=$(sell_licenses license_node)
    token=$(license_node token add crm --role viewer)
    wait_until 60 serves_api vendor
    enroll_customer root.public.pem http://vendor.example:7500 "$activation_code"
    on vendor test ! -e /var/lib/license-node/license-node.db || fail "the server uses SQLite"
}

install_second_server() {
    step "From the .rpm: a second server"
    on red sh -c 'rpm --force-debian --install --nodeps 1/*.rpm'
    configure_server red
    copy_keys
    on red systemctl --quiet enable --now license-node
    wait_until 60 serves_api red
}

# Uses the example with the office from the package's options, and an event command that fails.
configure_server() { # NAME
    cp tls.crt shared/office.pem
    cp tls.key shared/office.key
    cp ca.crt shared/ca.pem
    on "$1" install -m 0640 -g license-node office.pem office.key ca.pem /etc/license-node/
    on "$1" install -m 0600 /usr/share/license-node/options /etc/default/license-node
    on "$1" sed -i -e 's/^#OPTIONS/OPTIONS/; s/127.0.0.1/0.0.0.0/' \
        -e "s|^#  --|--tls-ca /etc/license-node/ca.pem --event-command 'exit 1' --|" /etc/default/license-node
    on "$1" install -m 0600 -o license-node /dev/null /var/lib/license-node/database-url
    postgres_url first /etc/license-node/ca.pem | on "$1" tee /var/lib/license-node/database-url >/dev/null
}

copy_keys() {
    on vendor tar --create --directory /var/lib/license-node keys | on red tar --extract --directory /var/lib/license-node
}

serves_api() { # NAME
    mentions "Example Bank" fetch --oauth2-bearer "$token" "https://$1.example:7502/api/v1/customers"
}

check_password_is_private() {
    local visible
    visible=$(on vendor runuser --user nobody -- sh -c 'systemctl show license-node license-node-backup
        cat /proc/[0-9]*/cmdline /etc/default/license-node /var/lib/license-node/database-url 2>&1 | tr "\0" " "')
    [[ $visible != *"$postgres_password"* ]] || fail "other users can read the password"
    ! mentions "$postgres_password" on vendor journalctl || fail "the journal has the password"
}

# With the package's rules, but without their delays.
start_prometheus() {
    step "Prometheus alerts only about the event command"
    on vendor sed '/^ *for: /d' /usr/share/license-node/license-node-rules.yml >rules.yml
    cat >prometheus.yml <<END
global: {scrape_interval: 10s, evaluation_interval: 2s}
rule_files: [rules.yml]
scrape_configs:
  - job_name: license-node
    static_configs: [{targets: ["vendor.example:7501", "red.example:7501"]}]
END
    prometheus --config.file prometheus.yml --storage.tsdb.path /run/prometheus \
        --web.listen-address 127.0.0.1:9090 >prometheus.log 2>&1 &
    disown
    succeeds_within 200 prints LicenseNodeEventsUndelivered alerts || fail "the alerts are: $(alerts)"
}

alerts() {
    fetch http://127.0.0.1:9090/api/v1/alerts | grep -oP '"alertname":"\K\w+' | sort -u | xargs
}

is_resolved() { # ALERT-PATTERN
    [[ ! $(alerts) =~ $1 ]]
}

check_database_outage() {
    local alert pid
    step "PostgreSQL stops, and red boots without it"
    pid=$(pid_of vendor license-node)
    as_postgres pg_ctl stop
    power_off red
    boot red
    ! serves_api vendor || fail "the API answers without a database"
    for alert in Down DatabaseUnavailable Unavailable OfficeErrors; do
        wait_until 60 mentions "LicenseNode$alert" alerts
    done
    on vendor systemctl start --no-block license-node-backup.service
    wait_until 60 mentions "license-node: " on vendor journalctl --unit license-node-backup

    step "PostgreSQL returns: both servers and the backup recover by themselves"
    as_postgres pg_ctl start
    wait_until 60 serves_api vendor
    wait_until 60 serves_api red
    expect "$pid" pid_of vendor license-node
    wait_until 120 prints inactive state_of vendor license-node-backup.service
    expect_order_in_backup
    wait_until 60 is_resolved 'Down|Unavailable'
    check_password_is_private
}

expect_order_in_backup() {
    expect_private vendor license-node /var/backups/license-node
    # shellcheck disable=SC2016 # the machine expands it
    mentions "its newest order is PO-1" on vendor sh -ec 'set -- /var/backups/license-node/day-??.db
        license-node --dir "$(mktemp -d)" restore "$1"; rm "$@"' || fail "the backup lacks the order"
}

check_key_rotation() {
    step "A server that misses a rotation raises an alert, until it gets the keys"
    license_node rotate-keys --signing --root /var/tmp/root.private.pem >/dev/null
    wait_until 90 mentions LicenseNodeKeysMissing alerts
    copy_keys
    wait_until 90 is_resolved KeysMissing
    customer cloud endpoints http://red.example:7500 >/dev/null
    customer cloud sync >/dev/null
}

check_metric_names() {
    local name names
    step "The servers have each metric that the rules use"
    names=$(grep -oE '(license_node|leasehold)_\w+(\{[^}]*\})?' rules.yml | sort -u)
    for name in $names; do
        mentions '"value"' fetch http://127.0.0.1:9090/api/v1/query --data-urlencode "query=$name" ||
            fail "no server has $name"
    done
}

check_move_to_sqlite() {
    step "After a move to SQLite, both units work without PostgreSQL"
    on red systemctl stop license-node
    on vendor systemctl stop license-node
    license_node move --to sqlite >/dev/null
    as_postgres pg_ctl stop
    on vendor systemctl start license-node license-node-backup.service
    wait_until 60 serves_api vendor
    expect_order_in_backup
    expect_no_failed_unit vendor
    ! mentions "open files" on vendor journalctl --unit license-node || fail "LimitNOFILE is too low"
}

# Sourced by `run`: ansible-core runs the playbooks in deploy/ansible over SSH, as a user with sudo. It, the vendor,
# Prometheus and the engines run on this machine.
# shellcheck shell=bash disable=SC2154 # `run` and ../common set the variables

test_playbook() {
    create_network "${NODES[@]}" d e f g
    step "Boot the machines"
    start_machines "${NODES[@]}"
    set_up_operator
    start_vendor "$work/vendor" "$NETWORK.1:7500"
    set_up_ansible
    check_wrong_code
    check_installation
    start_generated_prometheus
    check_strangers
    check_judge_sees_denials
    check_patch_under_load
    check_invalid_setting
    check_other_folder
    check_dead_node c
    check_growth
    check_secrets_are_not_logged
    test_life
}

# Uses the example inventory, and puts the files where it expects them.
set_up_ansible() {
    unset "${!ANSIBLE_@}"
    export LC_ALL=C.UTF-8 ANSIBLE_PIPELINING=1 ANSIBLE_NOCOLOR=1 ANSIBLE_SSH_COMMON_ARGS="-F $PWD/ssh.conf"
    sed "s|https://licenses.vendor.example|$vendor_url|" "$root/deploy/ansible/inventory.yml" >inventory.yml
    cp "$work/vendor/vendor.public.pem" .
    use_package 1
    ssh-keygen -q -t ed25519 -N '' -f ssh.key
    cp ssh.key.pub "$work/shared"
    # All machines have the host key of their image.
    echo "*.example $(cat "$debian/etc/ssh/ssh_host_ed25519_key.pub")" >known_hosts
    printf '%s\n' "User alice" "IdentityFile $PWD/ssh.key" "IdentitiesOnly yes" "IdentityAgent none" \
        "UserKnownHostsFile $PWD/known_hosts" "UpdateHostKeys no" >ssh.conf
    admit_operator "${NODES[@]}"
}

admit_operator() { # NAME...
    local name
    for name; do
        on "$name" sh -ec 'useradd --create-home alice
            install -D -m 0644 ssh.key.pub /home/alice/.ssh/authorized_keys
            echo "alice ALL=(ALL) NOPASSWD: ALL" >/etc/sudoers.d/alice'
    done
}

use_package() { # REVISION
    ln --symbolic --force "$work/shared/$1"/leasehold_*.deb leasehold.deb
}

check_wrong_code() {
    step "With a wrong activation code, install.yml fails and says why"
    play_fails wrong-code install.yml -e leasehold_activation_code=wrong
    expect_in_log wrong-code '^fatal: .*severity.*error'
}

check_installation() {
    local name
    step "install.yml installs three sites, and enrolls them"
    play install install.yml -e "leasehold_activation_code=$activation_code"
    leasehold checkout --profile production "$FEATURE" | leasehold checkin --profile production
    for name in "${NODES[@]}"; do
        expect "640 root leasehold" on "$name" sh -c 'stat --format="%a %U %G" /etc/leasehold/* | uniq'
        expect "750 root leasehold" on "$name" stat --format='%a %U %G' /etc/leasehold
        expect enabled on "$name" systemctl is-enabled leasehold
    done
    step "A second run changes nothing"
    play repeat install.yml -e "leasehold_activation_code=$activation_code"
    expect 3 grep --count ' changed=0 ' "$work/repeat.ansible"
}

start_generated_prometheus() {
    step "Prometheus scrapes the nodes with the generated configuration"
    check_copy_for_prometheus
    prometheus --config.file cluster/prometheus/prometheus.yml --storage.tsdb.path /run/prometheus \
        --web.listen-address 127.0.0.1:9090 >"$work/prometheus.log" 2>&1 &
    disown
    wait_until 60 prints "a b c" scraped_nodes
}

# The commands of monitoring.md, with `nobody` for Prometheus's user.
check_copy_for_prometheus() {
    mkdir /run/etc-prometheus
    cp -r cluster/prometheus/. /run/etc-prometheus
    chown -R nobody /run/etc-prometheus/certs
    setpriv --reuid nobody --regid nogroup --clear-groups find /run/etc-prometheus -type f -exec cat {} + >/dev/null
}

scraped_nodes() {
    curl --silent --noproxy '*' --data-urlencode 'query=up == 1' http://127.0.0.1:9090/api/v1/query |
        grep -oP '"instance":"\K\w+' | sort | xargs
}

check_strangers() {
    local name certs=cluster/prometheus/certs
    step "A stranger gets no metrics"
    for name in "${NODES[@]}"; do
        expect 200 metrics_status "$name" --cert "$certs/prometheus.pem" --key "$certs/prometheus-key.pem"
        expect 403 metrics_status "$name"
    done
}

metrics_status() { # NAME CURL-ARGUMENT...
    curl --silent --noproxy '*' --cacert cluster/ca.pem --output /dev/null --write-out '%{http_code}' "${@:2}" \
        "https://$1.example:7403/metrics"
}

check_judge_sees_denials() {
    step "With more phone lines than units, the judge sees denied callers"
    start_load "$work/overload" "$ENGINE_ADDRESSES" cluster/engine
    wait_for_calls short-1 $((2 * SHORT_CALLS))
    stop_load
    [[ $(judge_load --no-denials 2>&1) == *" callers were denied, expected none"* ]] || fail "the judge sees no denial"
}

# Without a backup set, a caller at full use can miss a unit that has just become free at another node.
buy_backup_set() {
    ordered_sets | sed 's/"production"/"backup"/; /^kind/a covers = ["any"]' |
        "$PROGRAMS/license-node" --dir "$work/vendor" order place 1 --reference PO-2 --sets /dev/stdin --yes
    leasehold cloud sync --profile production >/dev/null
}

check_patch_under_load() {
    local name before
    buy_backup_set
    step "With a new package and a new setting, install.yml restarts nothing"
    SHORT_CALLS=$(((UNITS - LONG_CALLS) / 2)) start_load "$work/load" "$ENGINE_ADDRESSES" cluster/engine
    before=$(starts_of "${NODES[@]}")
    use_package 2
    echo 'label = "Patched"' >>cluster/nodes/a.example/node.toml
    play new-files install.yml --limit a.example
    on a grep --quiet Patched /etc/leasehold/node.toml || fail "a lacks the new setting"
    expect "$before" starts_of "${NODES[@]}"

    step "patch.yml patches each machine, with as many phone lines as units"
    play patch patch.yml
    for name in "${NODES[@]}"; do
        is_ready "$name" || fail "$name does not serve"
        [[ $(on "$name" dpkg-query --show leasehold) == *-2 ]] || fail "$name has the former package"
        expect /usr/bin/leasehold on "$name" readlink "/proc/$(pid_of "$name" leasehold)/exe"
        expect 0 on "$name" systemctl show --value --property=NRestarts leasehold
    done
    step "patch.yml patches a cluster that has no folder"
    before=$(starts_of c)
    play no-folder patch.yml -e leasehold_folder= --limit c.example
    [ "$before" != "$(starts_of c)" ] || fail "c has not restarted"
    finish_load --no-denials
}

check_invalid_setting() {
    local before playbook file=cluster/nodes/a.example/node.toml
    step "With an invalid setting, the playbooks copy and restart nothing"
    before=$(state_of_nodes "${NODES[@]}")
    echo 'unknown_key = 1' >>"$file"
    for playbook in install.yml patch.yml; do
        play_fails invalid "$playbook"
        expect_in_log invalid '^fatal: .*unknown_key'
    done
    expect "$before" state_of_nodes "${NODES[@]}"
    sed --in-place /unknown_key/d "$file"
}

check_other_folder() {
    local before playbook
    step "Without the cluster's folder, or with that of another cluster, the playbooks copy nothing"
    before=$(state_of_nodes "${NODES[@]}")
    play_fails no-folder install.yml -e "leasehold_folder=$PWD/other"
    expect_in_log no-folder '^fatal: .*Nothing was copied'
    [ ! -e other ] || fail "install.yml has made new secrets"
    fails_with "has another secret" \
        leasehold setup --out other --profile other --trust vendor.public.pem a.example=east b.example=west c.example=central
    leasehold setup --out other --profile other --trust vendor.public.pem g.example=east
    for playbook in install.yml patch.yml; do
        play_fails other-folder "$playbook" -e "leasehold_folder=$PWD/other"
        expect_in_log other-folder '^fatal: .*Nothing was copied'
    done
    expect "$before" state_of_nodes "${NODES[@]}"
}

state_of_nodes() { # NAME...
    local name
    starts_of "$@"
    for name; do
        on "$name" sh -c 'sha256sum /etc/leasehold/*'
    done
}

check_dead_node() { # NAME
    local before
    step "With $1 dead, patch.yml restarts nothing"
    before=$(starts_of a b)
    cut_power "$1"
    wait_until 60 is_reported_down "$1"
    play_fails dead-node patch.yml -e leasehold_wait=5s
    expect_in_log dead-node "^fatal: .*\"rc\": 5.*Don't stop node a"
    expect "$before" starts_of a b
    leasehold checkout --profile production "$FEATURE" | leasehold checkin --profile production
    boot "$1"
    wait_until 60 is_ready "$1"
}

is_reported_down() { # NAME
    [[ $(leasehold status --check --profile production 2>&1) =~ [Nn]ode\ $1\ .*down ]]
}

check_growth() {
    local before
    step "install.yml adds two nodes, and restarts no other"
    before=$(starts_of "${NODES[@]}")
    start_machines d e
    admit_operator d e
    printf '    %s\n' "d.example: { site: east }" "e.example: { site: west }" >>inventory.yml
    play grow install.yml
    expect "$before" starts_of "${NODES[@]}"
    leasehold node list --profile production
    leasehold checkout --profile production --engines e.example:7400 "$FEATURE" | leasehold checkin --profile production
    step "Prometheus scrapes them without a reload"
    wait_until 60 prints "a b c d e" scraped_nodes
}

check_secrets_are_not_logged() {
    local name
    step "No log has a secret"
    { echo "$activation_code" && sed -n '/BEGIN.*PRIVATE KEY/{n;p}' cluster/*.secret; } >secrets
    expect 3 grep --count . secrets
    for name in "${!init_of[@]}"; do
        on "$name" journalctl --no-pager >"$work/$name.journal"
    done
    ! grep -lFf secrets "$work"/*.{ansible,journal} || fail "these logs have a secret"
}

# Prints an id for each node, which changes with each of its starts.
starts_of() { # NAME...
    local name
    for name; do
        on "$name" systemctl show --property=InvocationID,ActiveState leasehold
    done
}

play() { # LOG PLAYBOOK ARGUMENT...
    run_playbook "$@" || fail "$2 failed: $(tail -n 30 "$work/$1.ansible")"
}

play_fails() { # LOG PLAYBOOK ARGUMENT...
    ! run_playbook "$@" || fail "$2 succeeded: see $work/$1.ansible"
}

# With results and diffs, so that a secret would show.
run_playbook() { # LOG PLAYBOOK ARGUMENT...
    ansible-playbook --verbose --diff --inventory inventory.yml "$root/deploy/ansible/$2" "${@:3}" >"$work/$1.ansible" 2>&1
}

expect_in_log() { # LOG PATTERN
    grep --quiet "$2" "$work/$1.ansible" || fail "expected \`$2\` in: $(tail -n 30 "$work/$1.ansible")"
}

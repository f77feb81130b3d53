# Sourced by `run`: the rest of a cluster's life after playbook.sh, by the steps of the manual. Engines run from a copy
# of their folder.
# shellcheck shell=bash disable=SC2154 # `run` and ../common set the variables

ALL_ENGINE_ADDRESSES=a.example:7400,b.example:7400,c.example:7400,f.example:7400,g.example:7400

test_life() {
    export LEASEHOLD_PROFILE=production
    give_engines_their_folder
    start_full_load changes
    as_site_loss replace_dead_machine
    as_node_removal move_site
    add_fleet
    remove_administrator
    finish_load --no-denials
    restore_after_loss
    replace_after_loss
    uninstall
}

start_full_load() { # NAME
    SHORT_CALLS=$(((UNITS - LONG_CALLS) / 2)) start_load "$work/$1" "$ALL_ENGINE_ADDRESSES" engines
}

give_engines_their_folder() {
    mkdir -p engines
    cp cluster/engine/* engines
}

add_host() { # NAME SITE
    start_machines "$1"
    admit_operator "$1"
    echo "    $1.example: { site: $2 }" >>inventory.yml
    play "add-$1" install.yml
}

# Runs the commands that `setup` names, as a user would paste them.
remove_host() { # NAME
    sed --in-place "/ $1.example:/d" inventory.yml
    leasehold setup --remove "$1.example" | tee advice
    sed -n 's/^  leasehold /leasehold /p' advice >follow-up
    expect 1 grep --count . follow-up
    sh -e follow-up
}

replace_dead_machine() {
    step "c dies, and f replaces it"
    cut_power c
    wait_until 60 is_reported_down c
    remove_host c
    add_host f central
    wait_until 60 prints "a b d e f" scraped_nodes
}

move_site() {
    step "The site central moves from f to g"
    add_host g central
    leasehold failover what-if --node f --wait 2m
    remove_host f
    wait_until 60 prints failed state_of f leasehold
    erase_host f
}

add_fleet() {
    step "A new fleet gets licenses with its folder"
    leasehold setup --fleet ivr
    leasehold health --all-sites --folder cluster/fleets/ivr
}

remove_administrator() {
    local number playbook before starts
    step "An administrator leaves with a copy of the folder"
    starts=$(starts_of a b d e g)
    cp --archive cluster bobs
    as_bob status >/dev/null
    leasehold certs revoke bob --reason "has left"
    leasehold certs rotate --begin
    play rotation install.yml
    wait_until 60 leasehold certs rotate
    step "The playbooks refuse that copy, which is one step old"
    before=$(state_of_nodes a b d e g)
    for playbook in install.yml patch.yml; do
        play_fails older-copy "$playbook" -e "leasehold_folder=$PWD/bobs"
        expect_in_log older-copy '^fatal: .*older copy'
    done
    expect "$before" state_of_nodes a b d e g
    fails_with "are in use: .*engine" leasehold certs rotate
    give_engines_their_folder
    pkill -HUP --exact prometheus
    # A fleet that has run once must connect with its new certificate, too.
    leasehold health --all-sites --folder cluster/fleets/ivr >/dev/null
    for number in 3 4; do
        wait_until 120 leasehold certs rotate 2>"$work/rotation.log"
        play "rotation-$number" install.yml
    done
    give_engines_their_folder
    wait_until 60 mentions "No rotation is in progress" leasehold certs rotate
    fails_with "authority" as_bob status
    fails_with "another secret" leasehold setup --out bobs
    expect "$starts" starts_of a b d e g
    wait_until 60 prints "a b d e g" scraped_nodes
}

# Issues a certificate from the copy, and runs a command with it.
as_bob() { # ARGUMENT...
    leasehold certs issue admin=bob --authority bobs/authority.secret --out bob --replace >/dev/null
    leasehold "$@" --ca bob/ca.pem --cert bob/bob.pem --key bob/bob-key.pem
}

lose_all_nodes() {
    local name
    for name in a b d e g; do
        cut_power "$name"
        find "/run/disks/$name"/{var/lib,var/backups,etc}/leasehold -mindepth 1 -delete
        rm "/run/disks/$name/etc/systemd/system/multi-user.target.wants/leasehold.service"
    done
    for name in a b d e g; do
        boot "$name"
    done
}

restore_after_loss() {
    local id restore=(runuser --user leasehold -- leasehold backup restore --config /etc/leasehold/node.toml)
    step "All nodes are lost, and the backup is older than a revocation"
    mkdir "$work/shared/backups"
    id=$(leasehold backup save "$work/shared/backups/old.backup" --output json | grep -oP '"cluster": "\K\w+')
    leasehold certs revoke cluster/fleets/ivr/ivr.pem
    cp --archive cluster/fleets/ivr stolen
    wait_until 30 saves_later_state "$work"/shared/backups/{old,new}.backup
    chmod a+r "$work"/shared/backups/*
    lose_all_nodes
    configure a cluster
    fails_with "new.backup has a later state" on a "${restore[@]}" backups/old.backup --confirm "$id"
    on a "${restore[@]}" backups/old.backup --confirm "$id" --force
    on a systemctl start leasehold
    play restore install.yml
    check_recovered restored
}

saves_later_state() { # OLD-FILE NEW-FILE
    local old new
    old=$(leasehold backup verify "$1" --output json | grep state_unix_ms)
    new=$(leasehold backup save "$2" --output json | grep state_unix_ms)
    [ "$old" != "$new" ]
}

replace_after_loss() {
    step "All nodes and backups are lost, and the spare code replaces the cluster"
    local code
    code=$("$PROGRAMS/license-node" --dir "$work/vendor" code 1 --spare)
    lose_all_nodes
    play replace install.yml -e "leasehold_activation_code=$code"
    billed_before=$(billed)
    check_recovered replaced
}

check_recovered() { # NAME
    fails_with revoked leasehold checkout "$FEATURE" --folder stolen
    start_full_load "$1"
    finish_load --no-denials
}

billed() {
    "$PROGRAMS/license-node" --dir "$work/vendor" usage --json |
        python3 -c 'import json, sys; print(sum(row["recognitions"] for row in json.load(sys.stdin)))'
}

uninstall() {
    local name work_done
    step "The cluster is uninstalled"
    for name in g e d b a; do
        leasehold node remove "$name" --reason "the cluster ends"
    done
    work_done=$(awk '/^recognitions/ { sum += $2 } END { print sum }' "$work"/replaced/*.calls)
    expect $((billed_before + work_done)) billed
    for name in a b d e g; do
        erase_host "$name"
    done
}

# The commands of uninstall.md.
erase_host() { # NAME
    apt_get "$1" purge leasehold
    on "$1" rm -rf /etc/leasehold /var/lib/leasehold /var/backups/leasehold /var/log/leasehold
    expect "" find "/run/disks/$1" -xdev -type f \( -name '*.secret' -o -name '*.backup' -o -path '*/leasehold/*' \)
    sed -n '/BEGIN.*PRIVATE KEY/{n;p}' cluster/cluster.secret >key-line
    ! grep --recursive --files-with-matches --fixed-strings --file key-line "/run/disks/$1"/{etc,home,root,tmp,var} ||
        fail "$1 still has the cluster's secret"
}

fails_with() { # PATTERN COMMAND...
    local said
    ! said=$("${@:2}" 2>&1) || fail "\`${*:2}\` succeeded: $said"
    grep --quiet "$1" <<<"$said" || fail "\`${*:2}\` failed without \`$1\`: $said"
}

# To be sourced: machines with systemd as PID 1, each with its own disk, host name and address.
#
# The caller needs root, the folder $work, and network, mount, PID and cgroup namespaces of its own. It is on
# the machines' network, and resolves their names. The machine NAME has the host name NAME, and the DNS name
# NAME.example.
# shellcheck shell=bash
# shellcheck disable=SC2154 # the caller sets $work

NETWORK=10.77.0
declare -A address_of=() init_of=()

create_network() { # NAME...
    local name number=10
    mount -t tmpfs -o mode=0755 none /run
    ip link set lo up
    ip link add switch type bridge
    ip address add "$NETWORK.1/24" dev switch
    ip link set switch up
    echo "127.0.0.1 localhost" >"$work/hosts"
    for name in "$@"; do
        address_of[$name]=$NETWORK.$((++number))
        echo "${address_of[$name]} $name.example" >>"$work/hosts"
    done
    mount --bind "$work/hosts" /etc/hosts
    # The root of this hierarchy is the caller's own cgroup.
    mkdir /run/cgroups
    mount -t cgroup2 none /run/cgroups
    cgroups=$(mktemp -d /run/cgroups/leasehold-machines.XXXXXX)
}

# Makes a machine whose disk is a copy of the folder ROOT, in memory. Its /mnt is $work/shared.
create_machine() { # NAME ROOT
    local name=$1 disk=/run/disks/$1
    mkdir -p /run/disks
    cp --archive "$2" "$disk"
    echo "$name" >"$disk/etc/hostname"
    # As Debian's installer does, so a machine resolves its own name to a loopback address.
    sed "s/.* $name.example$/127.0.1.1 $name.example $name/" "$work/hosts" >"$disk/etc/hosts"
    : >"$disk/etc/resolv.conf"
    : >"$disk/etc/machine-id"

    ip netns add "$name"
    ip link add "to-$name" type veth peer name eth0 netns "$name"
    ip link set "to-$name" master switch up
    ip -netns "$name" address add "${address_of[$name]}/24" dev eth0
    ip -netns "$name" link set eth0 up
    ip -netns "$name" link set lo up
}

# Returns when systemd has started all services.
boot() { # NAME
    local name=$1 cgroup
    cgroup=$(mktemp -d "$cgroups/$name.XXXXXX")
    (
        echo "$BASHPID" >"$cgroup/cgroup.procs"
        # systemd-nspawn takes the cgroup of PID 1 for the root.
        exec unshare --cgroup --mount --pid --fork --mount-proc \
            sh -c 'mount -t cgroup2 none /sys/fs/cgroup && exec "$@"' sh \
            systemd-nspawn --boot --directory="/run/disks/$name" --machine="$name" --register=no --keep-unit \
            --network-namespace-path="/run/netns/$name" --bind-ro="$work/shared:/mnt" \
            --resolv-conf=off --timezone=off --link-journal=no --console=passive
    ) >>"$work/$name.console" 2>&1 &
    disown
    succeeds_within 60 find_init "$name" $! || fail "$name does not boot: $(cat "$work/$name.console")"
    wait_until 120 has_booted "$name"
}

power_off() { # NAME
    # Asks systemd to halt the machine.
    kill -s RTMIN+3 "${init_of[$1]}"
    wait_until 60 has_ended "${init_of[$1]}"
    unset "init_of[$1]"
}

# Ends all processes of a machine without a warning.
cut_power() { # NAME
    kill -KILL "${init_of[$1]}"
    wait_until 60 has_ended "${init_of[$1]}"
    unset "init_of[$1]"
}

# Runs a command as root on a machine, in /mnt.
on() { # NAME COMMAND...
    timeout --foreground 120 nsenter --target "${init_of[$1]}" --mount --uts --ipc --net --pid --cgroup --root \
        env --ignore-environment --chdir=/mnt PATH=/usr/sbin:/usr/bin HOME=/root "${@:2}"
}

# Writes each machine's journal to $work/NAME.journal, and ends the machines.
destroy_machines() {
    local name
    for name in "${!init_of[@]}"; do
        on "$name" journalctl --no-pager >"$work/$name.journal" || true
        kill -KILL "${init_of[$name]}" || true
    done
    # Unlike the mounts and the network, cgroups would outlast the namespaces.
    [ -z "${cgroups:-}" ] || succeeds_within 30 remove_cgroups || echo "$cgroups can't be removed" >&2
}

remove_cgroups() {
    find "$cgroups" -depth -type d -delete 2>/dev/null
}

find_init() { # NAME UNSHARE_PID
    local nspawn pid
    nspawn=$(pgrep --parent "$2") && pid=$(pgrep --parent "$nspawn" --exact systemd) && init_of[$1]=$pid
}

has_booted() { # NAME
    [[ $(on "$1" systemctl is-system-running 2>&1) =~ ^(running|degraded)$ ]]
}

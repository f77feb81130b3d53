#!/usr/bin/env bash
# To be sourced: nodes, and the manual's first lines, for the tests of installed packages. The functions work in the
# current folder.
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../../../.." && pwd)
packages=$root/target/packages
version=$(sed -n 's/^version = "\(.*\)"$/\1/p' "$root/Cargo.toml")
PATH=$root/target/debug:$PATH
unset "${!LEASEHOLD_@}"
# A loopback address of its own, because this machine may have a node at the default ports.
host=127.74.$(($$ / 250 % 250)).$(($$ % 250 + 1))
export LEASEHOLD_ADMIN=$host:7401 LEASEHOLD_ENGINES=$host:7400
node_pid=

fail() {
    echo "$*" >&2
    exit 1
}

# Calls FUNCTION with a development node. Then it calls it with a certified cluster, where `block` adds a key.
without_and_with_a_key() { # FUNCTION
    echo "At a development node:"
    has_key=false runs=0
    leasehold serve --dev --listen "$host:7400" >/dev/null &
    node_pid=$!
    wait_until leasehold health
    "$1"
    check_bill
    stop_node

    echo "At a certified cluster, with the vendor's key and with another one:"
    has_key=true runs=0
    start_certified_cluster >/dev/null
    "$1"
    check_bill
    stop_node
}

start_certified_cluster() {
    local tls="{ ca = 'certs/ca.pem', certificate = 'certs/node.pem', key = 'certs/node-key.pem' }" cluster
    leasehold certs dev --out certs --node node --host "$host"
    license-node keygen --out vendor
    license-node keygen --out stranger
    cat >node.toml <<END
node    = { id = 1, site = "dev", data_dir = "data" }
engines = { listen = "$host:7400", tls = $tls }
admin   = { listen = "$host:7401", tls = $tls }
peers   = { listen = "$host:7402", tls = $tls }
http    = { listen = "$host:7403", plain_text = "on loopback only" }
END
    leasehold serve --config node.toml 2>node.log &
    node_pid=$!
    export LEASEHOLD_CA=certs/ca.pem LEASEHOLD_CERT=certs/admin.pem LEASEHOLD_KEY=certs/admin-key.pem
    wait_until bash -c ": </dev/tcp/$host/7401"
    leasehold cluster init --trust vendor/vendor.public.pem
    cluster=$(certificate_field cluster_id)
    sed 's/"east"/"dev"/' "$root/deploy/entitlement.example.toml" >entitlement.toml
    license-node sign --key vendor/vendor.private.pem --in entitlement.toml --cluster "$cluster" --out entitlement.json
    leasehold entitlement install entitlement.json
    license-node certify --key vendor/vendor.private.pem --cluster "$cluster" \
        --proof-key "$(certificate_field proof_key)" --out certificate.json
    leasehold cluster certificate --install certificate.json
    wait_until leasehold health
}

certificate_field() { # NAME
    leasehold cluster certificate --output json | python3 -c "import json, sys; print(json.load(sys.stdin)['$1'])"
}

stop_node() {
    [ -z "$node_pid" ] || { kill "$node_pid" && wait "$node_pid"; } || true
    node_pid=
}

wait_until() { # COMMAND...
    for _ in $(seq 100); do
        if "$@" &>/dev/null; then return; fi
        sleep 0.3
    done
    "$@"
}

block() { # FILE HEADING LANGUAGE [NUMBER]: a block of code below a heading
    awk -v heading="## $2" -v fence="\`\`\`$3" -v wanted="${4:-1}" '
        $0 == heading { is_below = 1 }
        is_inside && $0 == "```" { exit }
        is_inside { print }
        is_below && $0 == fence && ++seen == wanted { is_inside = 1 }' "$root/$1" | for_this_node "$3"
}

# Gives a program the node's address. At the certified cluster, it adds TLS and the key in $VENDOR_KEY.
for_this_node() { # LANGUAGE
    local ca='"certs/ca.pem"' certificate='"certs/engine.pem"' key='"certs/engine-key.pem"' name='"VENDOR_KEY"' edit=
    case $has_key-$1 in
    true-c) edit="s|#include <stdio.h>|&\n#include <stdlib.h>\n#include <string.h>|
        s|lh_config_add_node.*|& lh_config_set_tls(config, $ca, $certificate, $key, NULL); \
            lh_config_add_vendor_key(config, getenv($name), strlen(getenv($name)));|" ;;
    true-cpp) edit="s|\"dev\")|&.tls($ca, $certificate, $key).vendor_key(getenv($name))|" ;;
    true-go) edit="s|\"log\"|&; \"os\"|
        s|Nodes: nodes|&, TLS: \&leasehold.TLS{CAFile: $ca, CertificateFile: $certificate, KeyFile: $key}, \
            VendorKeys: [][]byte{[]byte(os.Getenv($name))}|" ;;
    true-python) edit="1s|^|import os\n|
        s|\"dev\"}|&, ca=$ca, certificate=$certificate, key=$key, vendor_keys=[os.environb[b$name]]|" ;;
    true-java) edit="1s|^|import java.nio.file.Paths;\n|
        s|\"dev\")|&.tls(Paths.get($ca), Paths.get($certificate), Paths.get($key)) \
            .vendorKey(System.getenv($name).getBytes())|" ;;
    true-js) edit="s|'dev' }|&, ca: $ca, certificate: $certificate, key: $key, \
            vendorKeys: [Buffer.from(process.env[$name])]|" ;;
    esac
    sed -e "s/127.0.0.1:/$host:/" -e "$edit"
}

# The engine must get a license. At the certified cluster, it must get none with another vendor's key.
check() { # NAME COMMAND...
    local said key=
    if $has_key; then
        if said=$(VENDOR_KEY=$(<stranger/vendor.public.pem) "${@:2}" 2>&1) || [[ $said != *"has not proved"* ]]; then
            fail "$1 has printed with another vendor's key: $said"
        fi
        key=$(<vendor/vendor.public.pem)
    fi
    said=$(VENDOR_KEY=$key "${@:2}")
    [[ ${said,,} =~ ^valid:\ (1|true)$ ]] || fail "$1 has printed: $said"
    echo "  $1: $said"
    runs=$((runs + 1))
}

# Each engine has reported 12 recognitions.
check_bill() {
    wait_until is_all_counted || fail "recognitions: $((12 * runs)) reported, $(counted) counted"
    echo "  recognitions: $((12 * runs)) reported and counted"
}
counted() { leasehold usage totals --csv | awk -F , '$3 == "recognitions" { print $4 }'; }
is_all_counted() { [ "$(counted)" = $((12 * runs)) ]; }

check_licenses() { # FOLDER
    local part
    cmp "$root/LICENSE" "$1/LICENSE"
    for part in aws-lc-sys rustls tokio "The Rust standard library"; do
        grep -q "^$part " "$1/NOTICES.txt" || fail "$1/NOTICES.txt lacks $part"
    done
}

check_glibc() { # LIBRARY
    local newest
    newest=$({ readelf --version-info "$1" && echo GLIBC_2.28; } | grep -oE 'GLIBC_[0-9.]+' | sort -V | tail -n 1)
    [ "$newest" = GLIBC_2.28 ] || fail "$1 needs $newest"
}

# Unpacks the package into `c`, and sets `shared_flags` and `static_flags` for a compiler.
# shellcheck disable=SC2034 # the callers use the flags
install_c_package() { # MACHINE
    mkdir c
    tar --extract --strip-components=1 --directory c \
        --file "$(find "$packages" -name "leasehold-c-$version-linux-$1.tar.gz")"
    check_licenses c
    check_glibc c/lib/libleasehold.so.0
    diff <(nm --dynamic --defined-only --format=just-symbols c/lib/libleasehold.so.0) \
        <(nm --extern-only --defined-only --format=just-symbols c/lib/libleasehold.a) ||
        fail "the static and the shared library define different names"
    export PKG_CONFIG_PATH=$PWD/c/lib/pkgconfig
    read -ra shared_flags < <(pkg-config --cflags --libs leasehold)
    read -ra static_flags < <(pkg-config --cflags --libs leasehold-static)
}

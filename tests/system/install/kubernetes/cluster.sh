# To be sourced after ../common/lib.sh: a Kubernetes of one machine. The caller runs as process 1 of the
# namespaces that `in_namespaces` makes, so everything ends with it. It sets $tools, and $work to an empty folder.
#
# Pods are on a bridge, without resource limits or a way out. The addresses of Services need `start_proxy`.
# shellcheck shell=bash disable=SC2154 # the caller sets $work and $tools

# The bridge's address. The API server, CoreDNS and the vendor listen on it.
MACHINE=10.58.0.1
# The first three bytes of the addresses of load balancers.
LOAD_BALANCERS=10.58.2
PAUSE_IMAGE=localhost/pause:test

# Runs a command in new network, mount, process, host name and cgroup namespaces.
in_namespaces() { # TIME-LIMIT COMMAND...
    local cgroup status=0
    cgroup=$(findmnt --noheadings --first-only --types cgroup2 --output TARGET) ||
        fail "this test needs a mounted cgroup2 file system"
    cgroup+=$(sed -n 's/^0:://p' /proc/self/cgroup)/leasehold-test-$$
    mkdir "$cgroup"
    (
        echo "$BASHPID" >"$cgroup/cgroup.procs"
        exec timeout --foreground --signal KILL "$1" \
            unshare --cgroup --mount --net --uts --ipc --pid --kill-child --mount-proc "${@:2}"
    ) || status=$?
    succeeds_within 10 find "$cgroup" -depth -type d -delete 2>/dev/null || true
    return "$status"
}

# Hides the folders that containerd and kubelet write to, and protects the kernel's settings.
isolate() {
    local folder setting resolver
    for folder in /run /var/log; do
        mount -t tmpfs none "$folder"
    done
    mkdir "$work/lib"
    mount --bind "$work/lib" /var/lib
    mount -t cgroup2 none /sys/fs/cgroup
    for folder in /proc/sys/{vm,kernel,fs}; do
        mount --bind -o ro "$folder" "$folder"
    done
    # kubelet insists on these values. They belong to the whole machine, so it reads plain files.
    for setting in vm/overcommit_memory=1 kernel/panic=10 kernel/panic_on_oops=1; do
        folder=$(mktemp -d -p /run)
        echo "${setting#*=}" >"$folder/value"
        mount --bind "$folder/value" "/proc/sys/${setting%=*}"
    done
    mount --make-rshared /
    hostname machine
    ip link set lo up
    ip link add pods address 02:00:0a:3a:00:01 type bridge
    ip address add "$MACHINE/24" dev pods
    ip link set pods up
    echo "nameserver $MACHINE" >/run/test-resolv.conf
    # With systemd-resolved, the file is a link into /run, which is empty here.
    resolver=$(realpath -m /etc/resolv.conf)
    [[ $resolver != /run/* ]] || install -D /dev/null "$resolver"
    mount --bind /run/test-resolv.conf /etc/resolv.conf
}

# Repeats a command until it succeeds. If that takes too long, the test fails with the last output.
await() { # SECONDS WHAT COMMAND...
    succeeds_within "$1" quietly "${@:3}" || fail "waited $1 s for $2: $(cat "$work/output")"
}

# A failure takes a second, because kubectl would otherwise keep a core busy.
quietly() { # COMMAND...
    "$@" >"$work/output" 2>&1 || { sleep 1; return 1; }
}

daemon() { # PROGRAM ARGUMENT...
    "$@" >"$work/$1.log" 2>&1 </dev/null &
    disown
}

start_kubernetes() {
    export KUBECONFIG=$work/kubeconfig KUBECACHEDIR=$work/kubectl CONTAINERD_ADDRESS=/run/containerd.sock
    start_containerd
    start_control_plane
    start_kubelet
    start_dns
    await 120 "the Kubernetes node" kubectl wait --for=condition=Ready node/machine --timeout=5s
    await 60 "the default service account" kubectl get serviceaccount default
}

start_containerd() {
    mkdir "$work/cni"
    cat >"$work/cni/pods.conflist" <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods", "hairpinMode": true,
  "ipam": {"type": "host-local", "subnet": "${MACHINE%.1}.0/24", "gateway": "$MACHINE",
    "routes": [{"dst": "$LOAD_BALANCERS.0/24", "gw": "$MACHINE"}]}}]}
END
    cat >"$work/containerd.toml" <<END
version = 2
grpc.address = "$CONTAINERD_ADDRESS"
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "$PAUSE_IMAGE"
disable_cgroup = true
disable_apparmor = true
restrict_oom_score_adj = true
cni = { bin_dir = "$tools/cni", conf_dir = "$work/cni" }
END
    daemon containerd --config "$work/containerd.toml"
    await 60 containerd timeout 5 ctr version
    mkdir "$work/pause"
    cp "$tools/bin/busybox" "$work/pause"
    printf '%s\n' 'FROM scratch' 'COPY busybox /' 'USER 65535' \
        'ENTRYPOINT ["/busybox", "sleep", "1000000"]' >"$work/pause/Dockerfile"
    timeout 120 buildah --storage-driver vfs build --quiet --isolation chroot --cni-config-dir "$work/pause" \
        --tag "oci-archive:$work/pause.tar:$PAUSE_IMAGE" "$work/pause" >/dev/null
    import_image "$work/pause.tar"
}

import_image() { # OCI-ARCHIVE
    timeout 120 ctr --namespace k8s.io images import "$1" >/dev/null
}

# All parts share one administrator's token.
start_control_plane() {
    local token
    token=$(openssl rand -hex 16)
    echo "$token,admin,admin,system:masters" >"$work/tokens.csv"
    openssl genrsa -out "$work/accounts.key" 2048 2>/dev/null
    daemon etcd --data-dir /run/etcd
    daemon kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir "$work/api" \
        --bind-address "$MACHINE" --advertise-address "$MACHINE" --service-cluster-ip-range 10.58.1.0/24 \
        --token-auth-file "$work/tokens.csv" --authorization-mode RBAC \
        --kubelet-preferred-address-types InternalIP --service-account-issuer test \
        --service-account-key-file "$work/accounts.key" --service-account-signing-key-file "$work/accounts.key"
    install -m 0600 /dev/stdin "$KUBECONFIG" <<END
apiVersion: v1
kind: Config
current-context: test
contexts: [{name: test, context: {cluster: test, user: admin}}]
clusters: [{name: test, cluster: {server: "https://$MACHINE:6443", certificate-authority: $work/api/apiserver.crt}}]
users: [{name: admin, user: {token: "$token"}}]
END
    await 180 "the API server" kubectl get --raw /readyz --request-timeout 5s
    daemon kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 \
        --service-account-private-key-file "$work/accounts.key" --root-ca-file "$work/api/apiserver.crt" \
        --flex-volume-plugin-dir "$work/plugins"
    daemon kube-scheduler --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0
}

start_kubelet() {
    cat >"$work/kubelet.yaml" <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix://$CONTAINERD_ADDRESS
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDomain: cluster.local
clusterDNS: [$MACHINE]
cgroupsPerQOS: false
enforceNodeAllocatable: []
makeIPTablesUtilChains: false
oomScoreAdj: 0
failSwapOn: false
evictionHard: {nodefs.available: 100Mi}
imageGCHighThresholdPercent: 100
volumePluginDir: $work/plugins
featureGates: {KubeletInUserNamespace: true}
END
    daemon kubelet --config "$work/kubelet.yaml" --kubeconfig "$KUBECONFIG" --node-ip "$MACHINE" \
        --node-labels topology.kubernetes.io/zone=zone-a
}

# Answers are cached for 30 s, as in a cluster that kubeadm made. $work/hosts has the names under `example`.
start_dns() {
    touch "$work/hosts"
    cat >"$work/Corefile" <<END
.:53 {
    bind $MACHINE
    hosts $work/hosts example
    kubernetes cluster.local {
        kubeconfig $KUBECONFIG test
        ttl 30
    }
    cache 30
}
END
    daemon coredns -conf "$work/Corefile"
}

# These settings belong to the network namespace. With the zeros, kube-proxy leaves the machine's alone.
start_proxy() {
    echo 1 >/proc/sys/net/ipv4/ip_forward
    echo 1 >/proc/sys/net/bridge/bridge-nf-call-iptables || fail "this test needs the kernel module br_netfilter"
    ip route add "$LOAD_BALANCERS.0/24" dev pods
    daemon kube-proxy --kubeconfig "$KUBECONFIG" --cluster-cidr "${MACHINE%.1}.0/24" --oom-score-adj 0 \
        --conntrack-max-per-core 0 --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0
}

# Gives a Service the address of a name in $work/hosts, as a cloud would. kube-proxy then forwards that address.
assign_load_balancer() { # NAMESPACE SERVICE HOST
    local address
    address=$(awk -v host="$3" '$2 == host { print $1 }' "$work/hosts")
    kubectl --namespace "$1" patch service "$2" --subresource status \
        --patch "{\"status\": {\"loadBalancer\": {\"ingress\": [{\"ip\": \"$address\"}]}}}" >/dev/null
}

# Adds empty volumes to the default storage class. Like a cloud's disks, they are bound only when a
# pod needs them, belong to root, and have a folder lost+found.
add_volumes() { # COUNT [MACHINE]
    local folder
    kubectl apply --filename - >/dev/null <<END
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
END
    for _ in $(seq "$1"); do
        folder=$work/volumes/$(openssl rand -hex 4)
        mkdir -p "$folder/lost+found"
        cat <<END
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: volume-${folder##*/}}
spec:
  storageClassName: local
  capacity: {storage: 200Gi}
  accessModes: [ReadWriteOnce]
  local: {path: $folder}
  nodeAffinity:
    required:
      nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [${2:-machine}]}]}]
END
    done | kubectl create --filename - >/dev/null
}

# Prints the folder that holds the files of a claim.
folder_of_claim() { # CLAIM
    kubectl get persistentvolume "$(kubectl get pvc "$1" --output 'jsonpath={.spec.volumeName}')" \
        --output 'jsonpath={.spec.local.path}'
}

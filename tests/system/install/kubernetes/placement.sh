# Sourced by `run`: where the scheduler puts pods, and which of them may stop. The machines are only objects in
# the API, so no container runs, and the test itself says which pods are ready.
# shellcheck shell=bash disable=SC2154 # `run` and ../common set the variables

test_placement() {
    start_chart_test
    add_zones east west
    make_own_secrets default
    values=(--set-file vendor.publicKey=vendor/vendor.public.pem --set "secrets.cluster=cluster,backup.enabled=false"
        --set 'tolerations[0].operator=Exists,nodeSelector.simulated=yes')

    step "two sites need only two zones"
    helm install leasehold "$chart" "${values[@]}" --set 'replicas=4,sites={east,west},spread.zones=required' >/dev/null
    await 60 "two pods in each zone" has_zones leasehold "east east west west"
    refuse_second_stop
    share_namespace
}

refuse_second_stop() {
    step "an upgrade stops no second pod"
    set_ready True leasehold-{1,2,3}
    rejects "leasehold-0 is not ready" --set image.tag=next
    upgrade --set backup.size=6Gi

    step "an upgrade may repair the highest pod, or all pods"
    set_ready True leasehold-0
    set_ready False leasehold-3
    upgrade --set image.tag=next --dry-run=server
    set_ready False leasehold-{0,1,2}
    upgrade --set image.tag=next --dry-run=server

    step "the manual's steps for an upgrade while a pod is down"
    set_ready True leasehold-{1,2,3}
    kubectl patch statefulset leasehold -p '{"spec":{"updateStrategy":{"type":"OnDelete","rollingUpdate":null}}}' >/dev/null
    upgrade --set image.tag=next
    [ "$(kubectl get statefulset leasehold --output 'jsonpath={.spec.updateStrategy.type}')" = OnDelete ] ||
        fail "the upgrade has started a rollout"
    kubectl patch statefulset leasehold -p '{"spec":{"updateStrategy":{"type":"RollingUpdate"}}}' >/dev/null
    await 30 "the rollout" is_stopping leasehold-3
}

share_namespace() {
    local site members=(leasehold-east-{0,1}.leasehold-east leasehold-west-{0,1}.leasehold-west)
    local zone='affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms[0].matchExpressions[0]'
    step "each release stays in its zone"
    for site in east west; do
        helm install "leasehold-$site" "$chart" "${values[@]}" --set "replicas=2,sites={$site}" \
            --set "members={$(printf '%s.default.svc.cluster.local,' "${members[@]}")witness.example}" \
            --set "$zone.key=topology.kubernetes.io/zone,$zone.operator=In,$zone.values={$site}" >/dev/null
        await 60 "both pods in $site" has_zones "leasehold-$site" "$site $site"
    done

    step "while a pod of one release is down, no drain or upgrade stops a pod of the other"
    set_ready True leasehold-{east,west}-{0,1}
    await 30 "the budget" kubectl wait '--for=jsonpath={.status.currentHealthy}=4' pdb/leasehold-east --timeout 5s
    release=leasehold-west upgrade --set image.tag=next --dry-run=server
    evict leasehold-east-0 >/dev/null
    [[ $(evict leasehold-west-0 2>&1) == *"disruption budget"* ]] || fail "a drain stops a pod of each release"
    release=leasehold-west rejects "leasehold-east-0 is not ready" --set image.tag=next
}

# Each zone gets a machine of the same name, with four volumes.
add_zones() { # ZONE...
    local zone
    for zone; do
        kubectl create --filename - >/dev/null <<END
apiVersion: v1
kind: Node
metadata:
  name: $zone
  labels: {kubernetes.io/hostname: $zone, topology.kubernetes.io/zone: $zone, simulated: "yes"}
status:
  capacity: {cpu: 16, memory: 64Gi, pods: 100}
END
        add_volumes 4 "$zone"
    done
}

has_zones() { # RELEASE "ZONE ..."
    kubectl get pods --selector "app.kubernetes.io/instance=$1" --sort-by .spec.nodeName \
        --output 'jsonpath={.items[*].spec.nodeName}' | tee /dev/stderr | grep --line-regexp "$2"
}

set_ready() { # True|False POD...
    kubectl patch pod "${@:2}" --subresource status \
        --patch "{\"status\": {\"phase\": \"Running\", \"conditions\": [{\"type\": \"Ready\", \"status\": \"$1\"}]}}" >/dev/null
}

is_stopping() { # POD
    [ -n "$(kubectl get pod "$1" --output 'jsonpath={.metadata.deletionTimestamp}')" ]
}

evict() { # POD
    kubectl create --raw "/api/v1/namespaces/default/pods/$1/eviction" --filename - \
        <<<"{\"apiVersion\": \"policy/v1\", \"kind\": \"Eviction\", \"metadata\": {\"name\": \"$1\"}}"
}

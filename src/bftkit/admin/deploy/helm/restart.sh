#!/bin/sh
# Restart the members and observers of a cluster one at a time: sh restart.sh CLUSTER [NAMESPACE [SECONDS]]
#
# A pod is evicted, not deleted, so the disruption budget also holds during a concurrent drain.
set -eu
cluster=${1:?usage: sh restart.sh CLUSTER [NAMESPACE [SECONDS]]}
namespace=${2:-$cluster}
seconds=${3:-600}

get() { kubectl get --namespace "$namespace" "$@"; }

retry() {
    deadline=$(($(date +%s) + seconds))
    until problem=$("$@" 2>&1); do
        if [ "$(date +%s)" -ge "$deadline" ]; then
            echo "no further pod is restarted: $problem" >&2
            exit 1
        fi
        sleep 2
    done
}

all_ready() {
    # A terminating pod may still count as ready.
    state='{.metadata.name}={.status.conditions[?(@.type=="Ready")].status}{.metadata.deletionTimestamp}'
    states=$(get pods --selector "$selector" --output "jsonpath={range .items[*]}$state{'\n'}{end}") || return
    for name in $sets; do
        echo "$states" | grep -qx "$name-0=True" || { echo "$name-0 is not ready"; return 1; }
    done
}

evict() {
    echo "{\"apiVersion\": \"policy/v1\", \"kind\": \"Eviction\", \"metadata\": {\"name\": \"$1\"}}" |
        kubectl create --raw "/api/v1/namespaces/$namespace/pods/$1/eviction" --filename -
}

selector="app.kubernetes.io/name=bftkit,app.kubernetes.io/instance=$cluster"
sets=$(get statefulsets --selector "$selector" --output 'jsonpath={.items[*].metadata.name}')
: "${sets:?there is no cluster $cluster in the namespace $namespace}"
retry all_ready
for each in $sets; do
    retry evict "$each-0"
    retry all_ready
    echo "$each-0 is ready again"
done

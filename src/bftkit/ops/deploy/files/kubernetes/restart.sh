#!/bin/sh
# Replaces each pod once, as the disruption budgets allow. Run it after `helm upgrade`. Arguments go to kubectl.
#
# A ready pod is evicted only while the others are ready, so a bad image stops the rollout at its first validator.
# A pod that is not ready is always evicted, so the next rollout can repair that validator, or a halted chain.
#
# Releases of bftkit may refuse each other's connections. For a new release, delete all pods at once instead.
set -eu

pods() {
    kubectl get pods --selector app.kubernetes.io/name=bftkit "$@" \
        --output 'jsonpath={range .items[*]}{.metadata.namespace}/{.metadata.name}/{.metadata.uid}{"\n"}{end}'
}

old=$(pods "$@")
[ -n "$old" ] || { echo "this namespace has no pods of bftkit" >&2; exit 1; }
while :; do
    current=$(pods "$@")
    remaining=$(echo "$current" | grep -Fx "$old") || break
    for pod in $remaining; do
        namespace=${pod%%/*} uid=${pod##*/} name=${pod#*/}
        name=${name%/*}
        printf '{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "%s"},
            "deleteOptions": {"preconditions": {"uid": "%s"}}}' "$name" "$uid" |
            kubectl create --raw "/api/v1/namespaces/$namespace/pods/$name/eviction" --filename - "$@" >/dev/null ||
            echo "$name has to wait" >&2
    done
    sleep 3
done
echo "every pod has been replaced; check the last one with: kubectl get pods"

# `bftkit cluster new --kubernetes` and `bftkit cluster kubernetes` write these seven values.
cluster: bftkit
namespace: ""
faults: 0 # members that may be evicted at a time
members: {} # the member of each StatefulSet
volumeRecords: {} # the ConfigMap that names the volume of each member
observers: {}
alertRules: {}

# Keep overrides of the remaining values in a separate file.
image: "" # required: REGISTRY/NAME:TAG, built with container/Containerfile
imagePullSecrets: []
user: 10001 # user and group ID; must not be 0
nodeSelector: {}
tolerations: []
priorityClassName: ""

# Members and observers.
node:
  env: {} # such as BFTKIT_NODE__LOG_LEVEL: debug
  resources:
    requests: {cpu: "1", memory: 1Gi}
  storage: {size: 20Gi, className: ""}
  # Node label for anti-affinity between members. An empty value disables it (for testing only).
  spreadBy: kubernetes.io/hostname
  startSeconds: 3600 # time allowed for loading the snapshot and log
  blockedSeconds: 300 # a node that is unresponsive for this long is restarted

gateway:
  enabled: true
  replicas: 1
  hosts: [] # host names in addition to the service's names
  tlsSecret: "" # a kubernetes.io/tls secret; without one, nginx serves plain HTTP
  # nginx limits each client address, except in these networks. List an ingress here, and limit the clients there.
  trustedNetworks: []
  arguments: [] # additional options for `bftkit gateway`
  resources:
    requests: {cpu: 250m, memory: 256Mi}
  proxyResources:
    requests: {cpu: 100m, memory: 128Mi}

backup:
  operatorSecret: "" # a secret with an operator key in a *.key file; without one there is no backup job
  schedule: "17 2 * * *"
  keep: 7
  deadlineSeconds: 7200
  storage: {size: 50Gi, className: ""}
  resources:
    requests: {cpu: 250m, memory: 256Mi}

# With the Prometheus Operator: a PodMonitor and a PrometheusRule. Without it, the rules are in a ConfigMap.
prometheusOperator:
  enabled: false
  labels: {} # labels that your Prometheus selects on

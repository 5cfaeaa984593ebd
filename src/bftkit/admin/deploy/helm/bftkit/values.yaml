# `bftkit cluster new --kubernetes` and `bftkit cluster kubernetes` write these seven values.
cluster: bftkit
namespace: ""
faults: 0 # members that may be evicted at a time
members: {} # the member of each StatefulSet
volumeRecords: {} # the ConfigMap that names the volume of each member
observers: {}
alertRules: {}

# Keep your changes of the others in a file of your own.
image: "" # required: REGISTRY/NAME:TAG, built with container/Containerfile
imagePullSecrets: []
user: 10001 # and group; not 0
nodeSelector: {}
tolerations: []
priorityClassName: ""

# Members and observers.
node:
  env: {} # such as BFTKIT_NODE__LOG_LEVEL: debug
  resources:
    requests: {cpu: "1", memory: 1Gi}
  storage: {size: 20Gi, className: ""}
  # No two members share a value of this label of machines. Empty, for trials only: they may.
  spreadBy: kubernetes.io/hostname
  startSeconds: 3600 # to read snapshot and log
  blockedSeconds: 300 # a node that does not answer for so long is restarted

gateway:
  enabled: true
  replicas: 1
  hosts: [] # names under which it is reached, beside those of its service
  tlsSecret: "" # of the type kubernetes.io/tls; without one it serves plain HTTP
  arguments: [] # further options of `bftkit gateway`
  resources:
    requests: {cpu: 250m, memory: 256Mi}

backup:
  operatorSecret: "" # with an operator's key in a file *.key; without one there is no backup job
  schedule: "17 2 * * *"
  keep: 7
  deadlineSeconds: 7200
  storage: {size: 50Gi, className: ""}
  resources:
    requests: {cpu: 250m, memory: 256Mi}

# With the Prometheus Operator: a PodMonitor and a PrometheusRule. Without it, the rules are in a ConfigMap.
prometheusOperator:
  enabled: false
  labels: {} # by which your Prometheus selects them

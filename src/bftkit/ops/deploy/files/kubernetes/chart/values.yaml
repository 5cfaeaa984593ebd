# `bftkit config deploy` writes `nodes` into nodes.json. Keep your own values in another file, where a node may have:
#   paused: true      the container starts, but not the node, so that you can repair it with `kubectl exec`
#   validator: true   the node has gained power since the genesis
#   service: {type: LoadBalancer}   further fields of the Service at which its peers reach it
nodes: {}

image: "" # required: REGISTRY/NAME:TAG, built from the directory `image`
imagePullSecrets: []
user: 10001 # the user and group ID of all containers
nodeSelector: {}
tolerations: []
priorityClassName: ""
env: [] # of the node's container, such as OTEL_EXPORTER_OTLP_ENDPOINT
resources:
  requests: {cpu: "1", memory: 1Gi}
storage: {size: 20Gi, className: ""}
spreadBy: kubernetes.io/hostname # no two validators share a value of this label; empty only for tests
maxUnavailable: 1 # validators that may be evicted at a time

# The container of an ABCI application: image, command, args, env, resources and so on. It must listen on
# 127.0.0.1:26658, and keep its state in /data.
application: {}

# Who may connect besides the nodes, as the `from` of a NetworkPolicy. An empty list admits no one.
allow:
  peers: [] # port 26656
  clients: [] # port 26657
  monitoring: [] # port 26659

backup:
  nodes: [] # the names of the nodes that save backups, each on a second volume
  everyMinutes: 1440
  keep: 7
  storage: {size: 50Gi, className: ""}
  resources:
    requests: {cpu: 100m, memory: 256Mi}

# A PodMonitor, and a PrometheusRule with the alerts.
prometheusOperator:
  enabled: false
  labels: {} # the labels that your Prometheus selects

# Sizes are whole numbers of MiB, GiB or TiB; Mi, Gi and Ti mean the same.

# For the `condition` of a chart that depends on this one. This chart does not read it.
enabled: true

# host:     a node on each host (a DaemonSet), whose memory the engines of that host share. It needs
#           hostNetwork, hostPID and hostPath, so its namespace must allow privileged pods.
# baseline: node.replicas nodes (a StatefulSet) that engines reach over TCP. It passes the Pod
#           Security level "baseline", and no daemon runs as root.
profile: host

image:
  # deploy/Dockerfile builds it. Push it to a registry of yours, and name that here.
  repository: kvstore
  # By default the chart's appVersion.
  tag: ""
  # Such as sha256:0123... It decides the daemons' image, whatever the tag is.
  digest: ""
  pullPolicy: IfNotPresent
  # Names of secrets.
  pullSecrets: []

# Labels of all objects and pods.
commonLabels: {}

# The account of all pods. They never call Kubernetes, so it needs no rights.
serviceAccount:
  create: false
  # By default it is named after the release if it is created; otherwise it is the namespace's own.
  name: ""
  annotations: {}

# The group that may read the token and open a node's socket. Give engines' pods this fsGroup.
group: 7400

token:
  # A secret with the key "token", and "token.also" while you rotate it. Without one, the chart makes
  # a random token, which upgrades, rollbacks and `helm uninstall` leave alone. Name one if you use
  # Argo CD or `helm template`, since the token would be a new one each time.
  existingSecret: ""

node:
  dram: 16GiB
  # Request the pool as hugepages-2Mi in place of memory. The hosts must have reserved them.
  hugePages: false
  # The memory that a node may use beside its pool. By default it is what "Sizing" in
  # docs/operations.md gives for shards of 640KiB (a 70B model at TP 8 in blocks of 16 tokens), and at
  # least 1GiB, 2% of the pool, and for each SSD 256MiB and 1/1024 of its capacity.
  memoryOverhead: ""
  cpu: 4
  ssd:
    # Of each disk. It is preallocated.
    capacity: 1TiB
    # Profile host: a folder on each disk, such as {hostPath: /mnt/nvme0/kvstore}. It must exist on
    #   every host, and belong to root.
    # Profile baseline: a claim for each disk, such as {storageClass: local-nvme}, or {} for the
    #   default class. A claim asks for 2% and 64MiB more than the capacity, or for its own {size: 2TiB}.
    disks: []
  # Profile baseline only.
  replicas: 2
  # In the profile host, these are ports of the host.
  port: 7400
  metricsPort: 9400
  # Profile host only: further NICs that carry blocks, by name or subnet, such as [eth1, 10.2.0.0/16].
  nics: []
  # Profile host only: a holder on each host keeps the node's DRAM while its pod is replaced. Such a
  # node does not drain when it is stopped, so run `kvstore drain` before a host leaves.
  keepPool: true
  # Holders that run keep their image, labels and annotations at an upgrade. With this they get the
  # release's, and a host whose node is replaced at the same moment may begin with empty DRAM.
  replaceHolders: false
  # A node whose pool is not kept drains for up to this long when it is stopped, and then writes its
  # pool to the SSDs for as long again. Its pod's grace period follows from this.
  stopSeconds: 600
  # Capabilities to add, such as IPC_LOCK for --lock-memory or --ucx (profile host only).
  capabilities: []
  # Further resources, such as {rdma/hca: 1}.
  extraResources: {}
  # Further flags of `kvstore node`, such as --policy=2q. They come last, so they override.
  extraArgs: []
  # Variables, in the form of a container's env.
  extraEnv: []
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""
  podAnnotations: {}
  podLabels: {}
  # Here and below, these two are merged over the chart's settings of the pod and of its container.
  podSecurityContext: {}
  securityContext: {}

master:
  # More than one needs etcd.endpoints. Nodes report to at most seven, and an upgrade adds one.
  replicas: 1
  # A claim in which a single master without etcd keeps quotas and what was cleared.
  persistence:
    enabled: false
    # By default the cluster's default class.
    storageClass: ""
  # A secret with tls.crt and tls.key for the name of the masters' Service, and ca.crt if the
  # conductor runs.
  # With it gRPC is served to other pods, and the conductor routes by what the nodes hold.
  grpcTlsSecret: ""
  # The memory grows with the nodes. `helm install` prints by how much.
  resources:
    requests: {cpu: 2, memory: 4Gi}
  extraArgs: []
  extraEnv: []
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""
  podAnnotations: {}
  podLabels: {}
  podSecurityContext: {}
  securityContext: {}

# The chart does not install etcd. Give yours --auto-compaction-retention=1h, or its history fills it.
etcd:
  # Such as https://etcd-0.etcd:2379.
  endpoints: []
  # By default /NAMESPACE/RELEASE, so that releases can share an etcd.
  prefix: ""
  # A secret with ca.crt, for https:// endpoints.
  tlsSecret: ""
  # That secret also has tls.crt and tls.key, which the masters present to etcd.
  clientCertificate: false

# The cache-aware proxy for OpenAI's API. It checks no key, so its Service stays inside the cluster.
conductor:
  enabled: false
  # URLs. In dns+http://NAME:8000, each address of a headless Service is an engine. Without any, it
  # takes the example engine.
  engines: []
  prefill: []
  decode: []
  # Running answers get this long when its pod is stopped.
  drainSeconds: 60
  resources:
    requests: {cpu: 1, memory: 1Gi}
  extraArgs: []
  extraEnv: []
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""
  podAnnotations: {}
  podLabels: {}
  podSecurityContext: {}
  securityContext: {}

monitoring:
  # These two need the Prometheus operator. The rules assume one release for each Prometheus.
  podMonitor: false
  prometheusRule: false
  # A ConfigMap with the label grafana_dashboard, which Grafana's sidecar imports.
  dashboard: false
  # Labels by which your Prometheus selects monitors and rules, such as {release: prometheus}.
  labels: {}
  # The masters' metrics name tenants and models to anyone. The dashboard's tenant panels need it.
  tenants: false

# vLLM with the connector, as a pattern for your own engines.
exampleEngine:
  enabled: false
  # deploy/Dockerfile builds such an image. The tag is that of image.tag.
  repository: vllm-with-kvstore
  model: HuggingFaceTB/SmolLM2-135M-Instruct
  replicas: 1
  # With a request for memory, the kernel prefers the node to the engine when a host runs out.
  resources:
    requests: {cpu: 4, memory: 16Gi}
    limits: {nvidia.com/gpu: 1}
  extraArgs: []
  extraEnv: []
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""
  podAnnotations: {}
  podLabels: {}
  podSecurityContext: {}
  securityContext: {}

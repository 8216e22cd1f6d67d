# The values of the chart. docs/containers.md describes the procedures.

# The number of pods, at least 3. Run `everlog cluster remove` before you lower it.
replicas: 3

# A pod that starts while this is set runs no server, so that you can restore or recover its volume.
maintenance: false

image:
  # No image is published yet: build it as docs/install.md says, and push it to your own registry.
  repository: localhost/everlog
  # Empty: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The volume of each pod. Kubernetes rejects a change of these values after the installation.
storage:
  size: 20Gi
  # Empty: the default storage class.
  className: ""

tls:
  # Further DNS names for the generated certificate of the API and the Web UI.
  hosts: []
  # The validity of generated certificates. Their CAs are valid for ten years.
  days: 365
  # Your own Secrets, instead of generated ones: `tls.crt` and `tls.key`, and for the peer port also `ca.crt`.
  apiSecret: ""
  peerSecret: ""

ui:
  enabled: true

service:
  type: ClusterIP
  annotations: {}

backup:
  # The s3://, gs:// or az:// URL for scheduled backups. Empty: disabled.
  target: ""

monitoring:
  # A ServiceMonitor and a PrometheusRule, for the Prometheus Operator.
  serviceMonitor: false
  alerts: false
  # A ConfigMap for Grafana's dashboard sidecar.
  dashboard: false
  # Your own Secret with the bearer token of the metrics in its key `token`, instead of a generated one.
  tokenSecret: ""
  # The labels by which your Prometheus selects these objects.
  labels: {}

# Further node configuration as TOML, such as `raft.shards` or `[auth.jwt]`; see docs/configuration.md.
config: ""
# Environment variables by name. They override those of the chart, which override `config`.
env: {}
envFrom: []
extraVolumes: []
extraVolumeMounts: []

# A node sizes its caches by the memory limit.
resources:
  requests: { cpu: "1", memory: 2Gi }
  limits: { memory: 2Gi }

# Never schedule two pods on one Kubernetes node.
requireSeparateHosts: true
# Enforce an even spread over zones, and do not start a pod whose zone is unknown. Needs Kubernetes 1.35.
requireZones: false
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}

serviceAccount:
  # For example, the cloud role that may write backups.
  annotations: {}

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 7233
  runAsGroup: 7233
  fsGroup: 7233
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }

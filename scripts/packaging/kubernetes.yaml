# Three nodes. Set your image below, apply the file, and bootstrap the cluster once:
#
#     kubectl exec everlog-0 -- everlog cluster init
#
# No pod does that automatically: it cannot distinguish a new cluster from one that has lost all its volumes.
apiVersion: v1
kind: ConfigMap
metadata:
  name: everlog
data:
  # Do not add pods here when you scale.
  initial-peers: |
    [
        { id = 1, peer = "everlog-0.everlog-peers:7333", api = "everlog-0.everlog-peers:7233" },
        { id = 2, peer = "everlog-1.everlog-peers:7333", api = "everlog-1.everlog-peers:7233" },
        { id = 3, peer = "everlog-2.everlog-peers:7333", api = "everlog-2.everlog-peers:7233" },
    ]
  everlog.toml: |
    # A subdirectory: the node must own its data directory to set flags on it, and root owns the mount point.
    data_dir = "/var/lib/everlog/data"
    insecure = true
    api.listen = "0.0.0.0:7233"
    peer.listen = "0.0.0.0:7333"
    metrics.listen = "0.0.0.0:7433"
    log.format = "json"
  # With an empty volume, an initial member recovers under its id; any other pod replaces the dead node with its name.
  start: |
    set -eu
    server="everlog server --config /etc/everlog/everlog.toml --name $POD"
    ordinal=${POD##*-}
    if [ "$ordinal" -lt 3 ]; then
        exec $server --node-id $((ordinal + 1)) --set "peers=$(cat /etc/everlog/initial-peers)"
    fi
    exec $server --join everlog-0.everlog-peers:7333,everlog-1.everlog-peers:7333,everlog-2.everlog-peers:7333 \
        --set "peer.advertise=$POD.everlog-peers:7333" --set "api.advertise=$POD.everlog-peers:7233"
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: everlog
spec:
  replicas: 3
  serviceName: everlog-peers
  # A pod is not ready without a quorum.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: { app: everlog }
  template:
    metadata:
      labels: { app: everlog }
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 7233
        runAsGroup: 7233
        fsGroup: 7233
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app: everlog }
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          # DoNotSchedule would enforce the spread, but needs a zone label on every Kubernetes node.
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app: everlog }
      containers:
        - name: everlog
          image: everlog:0.1.0
          command: [sh, /etc/everlog/start]
          env:
            - name: POD
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
          ports:
            - { name: api, containerPort: 7233 }
            - { name: peer, containerPort: 7333 }
            - { name: metrics, containerPort: 7433 }
          # A pod that waits to join has no open port.
          startupProbe:
            httpGet: { path: /livez, port: metrics }
            periodSeconds: 2
            failureThreshold: 900
          livenessProbe:
            httpGet: { path: /livez, port: metrics }
            timeoutSeconds: 5
            failureThreshold: 6
          # No pod is ready during a leader election. Three failed probes take longer than that.
          readinessProbe:
            httpGet: { path: /readyz, port: metrics }
            periodSeconds: 2
            failureThreshold: 3
          resources:
            requests: { cpu: "1", memory: 1Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /var/lib/everlog }
            - { name: config, mountPath: /etc/everlog, readOnly: true }
      volumes:
        - name: config
          configMap: { name: everlog }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 20Gi }
---
apiVersion: v1
kind: Service
metadata:
  name: everlog-peers
spec:
  clusterIP: None
  # Peers must resolve each other's addresses before they can become ready.
  publishNotReadyAddresses: true
  selector: { app: everlog }
  ports:
    - { name: peer, port: 7333 }
    - { name: metrics, port: 7433 }
---
apiVersion: v1
kind: Service
metadata:
  name: everlog
spec:
  selector: { app: everlog }
  ports:
    - { name: api, port: 7233, appProtocol: kubernetes.io/h2c }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: everlog
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: everlog }
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: everlog
spec:
  podSelector:
    matchLabels: { app: everlog }
  policyTypes: [Ingress]
  ingress:
    # Without TLS, any caller of the peer port has the rights of a node and an operator.
    - ports: [{ port: 7333 }]
      from:
        - podSelector:
            matchLabels: { app: everlog }
    # Add a `from` to admit only your clients and your monitoring.
    - ports: [{ port: 7233 }, { port: 7433 }]

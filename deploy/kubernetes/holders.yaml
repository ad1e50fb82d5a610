# deploy/helm/render.sh makes this file. deploy/helm/example-values.yaml says what it needs.
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: kvstore-holder
  labels:
    app: kvstore-holder
    app.kubernetes.io/name: kvstore
    app.kubernetes.io/instance: "kvstore"
    app.kubernetes.io/component: holder
spec:
  # It holds a node's pool while that node is replaced, so an upgrade must leave it running.
  updateStrategy: {type: OnDelete}
  selector: {matchLabels: {app: kvstore-holder}}
  template:
    metadata:
      labels:
        app: kvstore-holder
        app.kubernetes.io/name: kvstore
        app.kubernetes.io/instance: "kvstore"
        app.kubernetes.io/component: holder
    spec:
      automountServiceAccountToken: false
      # Kubernetes would make variables KVSTORE_* of the Services, and the node reads such variables.
      enableServiceLinks: false
      securityContext:
        fsGroup: 7400
        runAsGroup: 7400
        runAsUser: 0
      containers:
        - name: holder
          image: "kvstore:0.6.0"
          imagePullPolicy: IfNotPresent
          args: [hold, /run/kvstore-node/hold.sock]
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
          # It never touches the pool, so none of that is charged to it.
          resources:
            requests: {cpu: 10m, memory: 128Mi}
            limits: {memory: 256Mi}
          volumeMounts:
            - {name: socket, mountPath: /run/kvstore-node}
      volumes:
        - {name: socket, hostPath: {path: /run/kvstore-node, type: DirectoryOrCreate}}

# deploy/helm/render.sh makes this file. deploy/helm/example-values.yaml says what it needs.
---
apiVersion: v1
kind: Service
metadata:
  name: kvstore-engine
  labels:
    app: kvstore-engine
    app.kubernetes.io/name: kvstore
    app.kubernetes.io/instance: "kvstore"
    app.kubernetes.io/component: engine
spec:
  # The name has the address of each engine, which is how a conductor finds them.
  clusterIP: None
  selector: {app: kvstore-engine}
  ports:
    - {name: http, port: 8000}
---
# vLLM with the connector; deploy/Dockerfile builds such an image.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: kvstore-engine
  labels:
    app: kvstore-engine
    app.kubernetes.io/name: kvstore
    app.kubernetes.io/instance: "kvstore"
    app.kubernetes.io/component: engine
spec:
  replicas: 1
  selector: {matchLabels: {app: kvstore-engine}}
  template:
    metadata:
      labels:
        app: kvstore-engine
        app.kubernetes.io/name: kvstore
        app.kubernetes.io/instance: "kvstore"
        app.kubernetes.io/component: engine
    spec:
      automountServiceAccountToken: false
      # Kubernetes would make variables KVSTORE_* of the Services, and the node reads such variables.
      enableServiceLinks: false
      # With this group, any user can read the token and open the node's socket.
      # Without the policy, each start would change the group of every file on the pod's claims.
      securityContext:
        fsGroup: 7400
        fsGroupChangePolicy: OnRootMismatch
      containers:
        - name: vllm
          image: "vllm-with-kvstore:0.6.0"
          imagePullPolicy: IfNotPresent
          command: [vllm, serve]
          args:
            - "HuggingFaceTB/SmolLM2-135M-Instruct"
            - >-
              --kv-transfer-config={"kv_connector": "KvstoreConnector", "kv_role": "kv_both",
              "kv_load_failure_policy": "recompute"}
          env:
            - {name: KVSTORE_ADDRESS, value: "kvstore-master:7500"}
            - {name: KVSTORE_TOKEN_FILE, value: /etc/kvstore/token}
          ports: [{name: http, containerPort: 8000}]
          readinessProbe: {httpGet: {path: /health, port: http}}
          # Without a request for memory, the kernel would kill the engine as readily as the node.
          resources:
            limits:
              nvidia.com/gpu: 1
            requests:
              cpu: 4
              memory: 16Gi
          volumeMounts:
            - {name: token, mountPath: /etc/kvstore, readOnly: true}
            - {name: shm, mountPath: /dev/shm}  # vLLM's ranks talk through it; kvstore does not.
            - {name: socket, mountPath: /run/kvstore-node}
      volumes:
        - {name: token, secret: {secretName: "kvstore-token", defaultMode: 288}}  # 0440
        - {name: shm, emptyDir: {medium: Memory}}
        - {name: socket, hostPath: {path: /run/kvstore-node, type: DirectoryOrCreate}}

# vLLM with the connector; deploy/Dockerfile builds such an image. It shares the memory of its
# host's node through the socket's folder, and uses TCP for the others.
apiVersion: v1
kind: Pod
metadata: {name: engine, labels: {app: engine}}
spec:
  containers:
    - name: vllm
      image: vllm-with-kvstore:0.3.0
      command: [vllm, serve]
      args:
        - HuggingFaceTB/SmolLM2-135M-Instruct
        - >-
          --kv-transfer-config={"kv_connector": "KvstoreConnector", "kv_role": "kv_both",
          "kv_load_failure_policy": "recompute"}
      env:
        - {name: KVSTORE_ADDRESS, value: "kvstore-master:7500"}
        - {name: KVSTORE_TOKEN_FILE, value: /etc/kvstore/token}
      ports: [{name: http, containerPort: 8000}]
      readinessProbe: {httpGet: {path: /health, port: http}}
      resources: {limits: {nvidia.com/gpu: 1}}
      volumeMounts:
        - {name: token, mountPath: /etc/kvstore, readOnly: true}
        - {name: socket, mountPath: /run/kvstore-node}
  volumes:
    - {name: token, secret: {secretName: kvstore-token, defaultMode: 0440}}
    - {name: socket, hostPath: {path: /run/kvstore-node, type: DirectoryOrCreate}}

# A node on each host. Give it a nodeSelector and tolerations for the hosts with GPUs.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: kvstore-node}
spec:
  selector: {matchLabels: {app: kvstore-node}}
  template:
    metadata: {labels: {app: kvstore-node}}
    spec:
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      # Before Linux 6.5, a node shares its memory only with processes that it can see.
      hostPID: true
      # It drains for up to --stop-s, and then writes its memory to the SSD for as long again.
      terminationGracePeriodSeconds: 1230
      containers:
        - name: node
          image: kvstore:0.3.0
          args:
            - node
            - --listen=0.0.0.0:7400
            - --socket=/run/kvstore-node/node.sock
            - --master=kvstore-master:7500
            - --token-file=/etc/kvstore/token
            - --ssd=/mnt/nvme0/kvstore
            - --metrics=0.0.0.0:9400
            - --connections-max=65536
            - --pin-fraction=0.5
            - --stop-s=600
          env:
            - {name: KVSTORE_DRAM, value: 200GiB}
            - {name: KVSTORE_SSD_CAPACITY, value: 1TiB}
          ports:
            - {name: wire, containerPort: 7400}
            - {name: metrics, containerPort: 9400}
          # The port opens once the SSD's journal has been read.
          startupProbe: {httpGet: {path: /healthz, port: metrics}, failureThreshold: 60}
          livenessProbe: {httpGet: {path: /healthz, port: metrics}, timeoutSeconds: 5}
          readinessProbe: {httpGet: {path: /readyz, port: metrics}, timeoutSeconds: 5}
          resources: {requests: {cpu: "4"}, limits: {memory: 210Gi}}
          volumeMounts:
            - {name: token, mountPath: /etc/kvstore, readOnly: true}
            - {name: socket, mountPath: /run/kvstore-node}
            - {name: ssd, mountPath: /mnt/nvme0/kvstore}
      volumes:
        - {name: token, secret: {secretName: kvstore-token, defaultMode: 0440}}
        - {name: socket, hostPath: {path: /run/kvstore-node, type: DirectoryOrCreate}}
        - {name: ssd, hostPath: {path: /mnt/nvme0/kvstore, type: Directory}}  # Make it on the disk.

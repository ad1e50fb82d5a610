# deploy/helm/render.sh makes this file. deploy/helm/example-values.yaml says what it needs.
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: kvstore-node
  labels:
    app: kvstore-node
    app.kubernetes.io/name: kvstore
    app.kubernetes.io/instance: "kvstore"
    app.kubernetes.io/component: node
spec:
  selector: {matchLabels: {app: kvstore-node}}
  template:
    metadata:
      labels:
        app: kvstore-node
        app.kubernetes.io/name: kvstore
        app.kubernetes.io/instance: "kvstore"
        app.kubernetes.io/component: node
    spec:
      automountServiceAccountToken: false
      # Kubernetes would make variables KVSTORE_* of the Services, and the node reads such variables.
      enableServiceLinks: false
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      # Before Linux 6.5, a node shares its memory only with processes that it can see.
      hostPID: true
      # The host's folders belong to root. The socket gets this group, which engines have too.
      securityContext:
        fsGroup: 7400
        runAsGroup: 7400
        runAsUser: 0
      # Unless its pool is kept, it drains for up to --stop-s, and then writes to the SSD as long.
      terminationGracePeriodSeconds: 1230
      containers:
        - name: node
          image: "kvstore:0.6.0"
          imagePullPolicy: IfNotPresent
          args:
            - node
            - --listen=0.0.0.0:7400
            # Its address on the way to a master's pod is one of the overlay network.
            - --advertise=$(ADVERTISED_IP):7400
            - --socket=/run/kvstore-node/node.sock
            - --master=kvstore-master:7500
            - --token-file=/etc/kvstore/token
            - --ssd=/mnt/ssd-0
            - --metrics=0.0.0.0:9400
            - --connections-max=65536
            - --pin-fraction=0.5
            - --stop-s=600
            - --keep-pool=/run/kvstore-node/hold.sock
          env:
            - {name: ADVERTISED_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
            - {name: KVSTORE_DRAM, value: 200GiB}
            - {name: KVSTORE_SSD_CAPACITY, value: 1TiB}
          ports:
            - {name: wire, containerPort: 7400}
            - {name: metrics, containerPort: 9400}
          # The port opens once the SSD's journal has been read. A node that fails one of these two
          # probes hangs and cannot drain, so it does not get the pod's long grace period.
          startupProbe:
            httpGet: {path: /healthz, port: metrics}
            timeoutSeconds: 5
            failureThreshold: 60
            terminationGracePeriodSeconds: 30
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            timeoutSeconds: 5
            terminationGracePeriodSeconds: 30
          readinessProbe: {httpGet: {path: /readyz, port: metrics}, timeoutSeconds: 5}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
          # The memory is that of the pool, its page tables and the bookkeeping.
          resources:
            requests:
              cpu: "4"
              memory: 211200Mi
            limits:
              memory: 211200Mi
          volumeMounts:
            - {name: token, mountPath: /etc/kvstore, readOnly: true}
            - {name: socket, mountPath: /run/kvstore-node}
            - {name: ssd-0, mountPath: /mnt/ssd-0}
      volumes:
        - {name: token, secret: {secretName: "kvstore-token", defaultMode: 288}}  # 0440
        - {name: socket, hostPath: {path: /run/kvstore-node, type: DirectoryOrCreate}}
        - {name: ssd-0, hostPath: {path: "/mnt/nvme0/kvstore", type: Directory}}

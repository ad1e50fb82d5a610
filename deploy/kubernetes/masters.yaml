# deploy/helm/render.sh makes this file. deploy/helm/example-values.yaml says what it needs.
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kvstore-master
  labels:
    app: kvstore-master
    app.kubernetes.io/name: kvstore
    app.kubernetes.io/instance: "kvstore"
    app.kubernetes.io/component: master
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: kvstore-master}}
---
apiVersion: v1
kind: Service
metadata:
  name: kvstore-master
  labels:
    app: kvstore-master
    app.kubernetes.io/name: kvstore
    app.kubernetes.io/instance: "kvstore"
    app.kubernetes.io/component: master
spec:
  # The name has the address of each master. One is ready only after the nodes have found it.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: kvstore-master}
  ports:
    - {name: wire, port: 7500}
    - {name: grpc, port: 7501}
    - {name: metrics, port: 9500}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: kvstore-master
  labels:
    app: kvstore-master
    app.kubernetes.io/name: kvstore
    app.kubernetes.io/instance: "kvstore"
    app.kubernetes.io/component: master
spec:
  replicas: 3
  # Nodes must find a new master's address before the next master goes.
  minReadySeconds: 40
  strategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}
  selector: {matchLabels: {app: kvstore-master}}
  template:
    metadata:
      labels:
        app: kvstore-master
        app.kubernetes.io/name: kvstore
        app.kubernetes.io/instance: "kvstore"
        app.kubernetes.io/component: master
    spec:
      automountServiceAccountToken: false
      # Kubernetes would make variables KVSTORE_* of the Services, and the node reads such variables.
      enableServiceLinks: false
      securityContext:
        fsGroup: 7400
        runAsGroup: 7400
        runAsNonRoot: true
        runAsUser: 7400
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: kvstore-master}}
      containers:
        - name: master
          image: "kvstore:0.6.0"
          imagePullPolicy: IfNotPresent
          args:
            - master
            - --listen=0.0.0.0:7500
            - --token-file=/etc/kvstore/token
            - "--etcd=http://etcd:2379"
            - "--etcd-prefix=/kvstore"
            - --grpc=0.0.0.0:7501
            - --tls-cert=/etc/kvstore-tls/tls.crt
            - --tls-key=/etc/kvstore-tls/tls.key
            - --metrics=0.0.0.0:9500
          ports:
            - {name: wire, containerPort: 7500}
            - {name: grpc, containerPort: 7501}
            - {name: metrics, containerPort: 9500}
          livenessProbe: {httpGet: {path: /healthz, port: metrics}, timeoutSeconds: 5}
          readinessProbe: {httpGet: {path: /readyz, port: metrics}, timeoutSeconds: 5}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
          resources:
            requests:
              cpu: 2
              memory: 4Gi
          volumeMounts:
            - {name: token, mountPath: /etc/kvstore, readOnly: true}
            - {name: tls, mountPath: /etc/kvstore-tls, readOnly: true}
      volumes:
        - {name: token, secret: {secretName: "kvstore-token", defaultMode: 288}}  # 0440
        - {name: tls, secret: {secretName: "kvstore-tls", defaultMode: 288}}  # 0440

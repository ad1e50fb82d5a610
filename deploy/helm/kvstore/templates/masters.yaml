{{- $name := include "kvstore.name" . }}
{{- $master := .Values.master }}
{{- $etcd := .Values.etcd }}
apiVersion: v1
kind: Service
metadata:
  {{- include "kvstore.metadata" (list $ "master") | nindent 2 }}
spec:
  # The name has the address of each master. One is ready only after the nodes have found it.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: {{ $name }}-master}
  ports:
    - {name: wire, port: 7500}
    {{- if $master.grpcTlsSecret }}
    - {name: grpc, port: 7501}
    {{- end }}
    - {name: metrics, port: 9500}
{{- if gt (int $master.replicas) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "kvstore.metadata" (list $ "master") | nindent 2 }}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: {{ $name }}-master}}
{{- end }}
{{- if $master.persistence.enabled }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  {{- include "kvstore.metadata" (list $ "master") | nindent 2 }}
spec:
  accessModes: [ReadWriteOnce]
  {{- with $master.persistence.storageClass }}
  storageClassName: {{ quote . }}
  {{- end }}
  resources: {requests: {storage: 1Gi}}
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "kvstore.metadata" (list $ "master") | nindent 2 }}
spec:
  replicas: {{ int $master.replicas }}
  {{- if $etcd.endpoints }}
  # Nodes must find a new master's address before the next master goes.
  minReadySeconds: 40
  strategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}
  {{- else }}
  # Without etcd, two masters would both lead, so the old one goes first.
  strategy: {type: Recreate}
  {{- end }}
  selector: {matchLabels: {app: {{ $name }}-master}}
  template:
    {{- include "kvstore.pod" (list $ "master" $master) | nindent 4 }}
      {{- include "kvstore.podSecurity" (list $ $master "own") | nindent 6 }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: {{ $name }}-master}}
      containers:
        - name: master
          {{- include "kvstore.image" . | nindent 10 }}
          args:
            - master
            - --listen=0.0.0.0:7500
            - --token-file=/etc/kvstore/token
            {{- range $etcd.endpoints }}
            - {{ printf "--etcd=%s" . | quote }}
            {{- end }}
            {{- if $etcd.endpoints }}
            - {{ $etcd.prefix | default (printf "/%s/%s" .Release.Namespace .Release.Name) | printf "--etcd-prefix=%s" | quote }}
            {{- end }}
            {{- if $etcd.tlsSecret }}
            - --etcd-ca=/etc/kvstore-etcd/ca.crt
            {{- end }}
            {{- if $etcd.clientCertificate }}
            - --etcd-cert=/etc/kvstore-etcd/tls.crt
            - --etcd-key=/etc/kvstore-etcd/tls.key
            {{- end }}
            {{- if $master.persistence.enabled }}
            - --state=/mnt/state/state.json
            {{- end }}
            {{- if $master.grpcTlsSecret }}
            - --grpc=0.0.0.0:7501
            - --tls-cert=/etc/kvstore-tls/tls.crt
            - --tls-key=/etc/kvstore-tls/tls.key
            {{- end }}
            - --metrics=0.0.0.0:9500
            {{- if .Values.monitoring.tenants }}
            - --metrics-tenants
            {{- end }}
            {{- range $master.extraArgs }}
            - {{ quote . }}
            {{- end }}
          {{- with $master.extraEnv }}
          env:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          ports:
            - {name: wire, containerPort: 7500}
            {{- if $master.grpcTlsSecret }}
            - {name: grpc, containerPort: 7501}
            {{- end }}
            - {name: metrics, containerPort: 9500}
          livenessProbe: {httpGet: {path: /healthz, port: metrics}, timeoutSeconds: 5}
          readinessProbe: {httpGet: {path: /readyz, port: metrics}, timeoutSeconds: 5}
          {{- include "kvstore.containerSecurity" (list $master list) | nindent 10 }}
          resources:
            {{- toYaml $master.resources | nindent 12 }}
          volumeMounts:
            - {name: token, mountPath: /etc/kvstore, readOnly: true}
            {{- if $master.grpcTlsSecret }}
            - {name: tls, mountPath: /etc/kvstore-tls, readOnly: true}
            {{- end }}
            {{- if $etcd.tlsSecret }}
            - {name: etcd, mountPath: /etc/kvstore-etcd, readOnly: true}
            {{- end }}
            {{- if $master.persistence.enabled }}
            - {name: state, mountPath: /mnt/state}
            {{- end }}
      volumes:
        {{- include "kvstore.secretVolume" (list "token" (include "kvstore.tokenSecret" .)) | nindent 8 }}
        {{- with $master.grpcTlsSecret }}
        {{- include "kvstore.secretVolume" (list "tls" .) | nindent 8 }}
        {{- end }}
        {{- with $etcd.tlsSecret }}
        {{- include "kvstore.secretVolume" (list "etcd" .) | nindent 8 }}
        {{- end }}
        {{- if $master.persistence.enabled }}
        - {name: state, persistentVolumeClaim: {claimName: {{ $name }}-master}}
        {{- end }}

{{- $name := include "kvstore.name" . }}
{{- $host := eq .Values.profile "host" }}
{{- $node := .Values.node }}
{{- $socket := include "kvstore.socketFolder" . }}
{{- $limits := include "kvstore.nodeLimits" . }}
{{- $advertises := and $host (not (include "kvstore.addressed" $node)) }}
{{- if not $host }}
apiVersion: v1
kind: Service
metadata:
  {{- include "kvstore.metadata" (list $ "node") | nindent 2 }}
spec:
  clusterIP: None
  selector: {app: {{ $name }}-node}
  ports:
    - {name: wire, port: {{ int $node.port }}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "kvstore.metadata" (list $ "node") | nindent 2 }}
spec:
  # A node drains into the others.
  maxUnavailable: 1
  selector: {matchLabels: {app: {{ $name }}-node}}
---
{{- end }}
apiVersion: apps/v1
kind: {{ ternary "DaemonSet" "StatefulSet" $host }}
metadata:
  {{- include "kvstore.metadata" (list $ "node") | nindent 2 }}
spec:
  {{- if not $host }}
  replicas: {{ int $node.replicas }}
  serviceName: {{ $name }}-node
  podManagementPolicy: Parallel
  {{- end }}
  selector: {matchLabels: {app: {{ $name }}-node}}
  template:
    {{- include "kvstore.pod" (list $ "node" $node) | nindent 4 }}
      {{- if $host }}
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      # Before Linux 6.5, a node shares its memory only with processes that it can see.
      hostPID: true
      # The host's folders belong to root. The socket gets this group, which engines have too.
      {{- include "kvstore.podSecurity" (list $ $node "root") | nindent 6 }}
      {{- else }}
      {{- include "kvstore.podSecurity" (list $ $node "own") | nindent 6 }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: {{ $name }}-node}}
      {{- end }}
      # Unless its pool is kept, it drains for up to --stop-s, and then writes to the SSD as long.
      terminationGracePeriodSeconds: {{ add (mul 2 $node.stopSeconds) 30 }}
      containers:
        - name: node
          {{- include "kvstore.image" . | nindent 10 }}
          args:
            - node
            - --listen=0.0.0.0:{{ int $node.port }}
            {{- if $advertises }}
            # Its address on the way to a master's pod is one of the overlay network.
            - --advertise=$(ADVERTISED_IP):{{ int $node.port }}{{ range $node.nics }},{{ . }}{{ end }}
            {{- end }}
            - {{ ternary (printf "--socket=%s/node.sock" $socket) "--no-socket" $host }}
            - --master={{ $name }}-master:7500
            - --token-file=/etc/kvstore/token
            {{- range $index, $_ := $node.ssd.disks }}
            - --ssd=/mnt/ssd-{{ $index }}
            {{- end }}
            - --metrics=0.0.0.0:{{ int $node.metricsPort }}
            - --connections-max=65536
            - --pin-fraction=0.5
            - --stop-s={{ int $node.stopSeconds }}
            {{- if and $host $node.keepPool }}
            - --keep-pool={{ $socket }}/hold.sock
            {{- end }}
            {{- range $node.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            {{- if $advertises }}
            - {name: ADVERTISED_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
            {{- end }}
            - {name: KVSTORE_DRAM, value: {{ trimSuffix "B" $node.dram }}B}
            {{- if $node.ssd.disks }}
            - {name: KVSTORE_SSD_CAPACITY, value: {{ trimSuffix "B" $node.ssd.capacity }}B}
            {{- end }}
            {{- with $node.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: wire, containerPort: {{ int $node.port }}}
            - {name: metrics, containerPort: {{ int $node.metricsPort }}}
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
          {{- include "kvstore.containerSecurity" (list $node $node.capabilities) | nindent 10 }}
          # The memory is that of the pool, its page tables and the bookkeeping.
          resources:
            requests:
              cpu: {{ quote $node.cpu }}
              {{- $limits | nindent 14 }}
            limits:
              {{- $limits | nindent 14 }}
          volumeMounts:
            - {name: token, mountPath: /etc/kvstore, readOnly: true}
            {{- if $host }}
            - {name: socket, mountPath: {{ $socket }}}
            {{- end }}
            {{- range $index, $_ := $node.ssd.disks }}
            - {name: ssd-{{ $index }}, mountPath: /mnt/ssd-{{ $index }}}
            {{- end }}
      volumes:
        {{- include "kvstore.secretVolume" (list "token" (include "kvstore.tokenSecret" .)) | nindent 8 }}
        {{- if $host }}
        - {name: socket, hostPath: {path: {{ $socket }}, type: DirectoryOrCreate}}
        {{- range $index, $disk := $node.ssd.disks }}
        - {name: ssd-{{ $index }}, hostPath: {path: {{ quote $disk.hostPath }}, type: Directory}}
        {{- end }}
        {{- end }}
  {{- if and (not $host) $node.ssd.disks }}
  volumeClaimTemplates:
    {{- include "kvstore.claims" $node.ssd | trim | nindent 4 }}
  {{- end }}

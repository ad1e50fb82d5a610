{{- if .Values.exampleEngine.enabled }}
{{- $name := include "kvstore.name" . }}
{{- $host := eq .Values.profile "host" }}
{{- $engine := .Values.exampleEngine }}
apiVersion: v1
kind: Service
metadata:
  {{- include "kvstore.metadata" (list $ "engine") | nindent 2 }}
spec:
  # The name has the address of each engine, which is how a conductor finds them.
  clusterIP: None
  selector: {app: {{ $name }}-engine}
  ports:
    - {name: http, port: 8000}
---
# vLLM with the connector; deploy/Dockerfile builds such an image.
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "kvstore.metadata" (list $ "engine") | nindent 2 }}
spec:
  replicas: {{ int $engine.replicas }}
  selector: {matchLabels: {app: {{ $name }}-engine}}
  template:
    {{- include "kvstore.pod" (list $ "engine" $engine) | nindent 4 }}
      # With this group, any user can read the token{{ if $host }} and open the node's socket{{ end }}.
      # Without the policy, each start would change the group of every file on the pod's claims.
      {{- $group := dict "fsGroup" (int .Values.group) "fsGroupChangePolicy" "OnRootMismatch" }}
      {{- include "kvstore.security" (list $group $engine.podSecurityContext) | nindent 6 }}
      containers:
        - name: vllm
          image: "{{ $engine.repository }}:{{ include "kvstore.tag" . }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          {{- with $engine.securityContext }}
          {{- include "kvstore.security" (list dict .) | nindent 10 }}
          {{- end }}
          command: [vllm, serve]
          args:
            - {{ quote $engine.model }}
            - >-
              --kv-transfer-config={"kv_connector": "KvstoreConnector", "kv_role": "kv_both",
              "kv_load_failure_policy": "recompute"}
            {{- range $engine.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - {name: KVSTORE_ADDRESS, value: "{{ $name }}-master:7500"}
            - {name: KVSTORE_TOKEN_FILE, value: /etc/kvstore/token}
            {{- with $engine.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports: [{name: http, containerPort: 8000}]
          readinessProbe: {httpGet: {path: /health, port: http}}
          # Without a request for memory, the kernel would kill the engine as readily as the node.
          resources:
            {{- toYaml $engine.resources | nindent 12 }}
          volumeMounts:
            - {name: token, mountPath: /etc/kvstore, readOnly: true}
            - {name: shm, mountPath: /dev/shm}  # vLLM's ranks talk through it; kvstore does not.
            {{- if $host }}
            - {name: socket, mountPath: {{ include "kvstore.socketFolder" . }}}
            {{- end }}
      volumes:
        {{- include "kvstore.secretVolume" (list "token" (include "kvstore.tokenSecret" .)) | nindent 8 }}
        - {name: shm, emptyDir: {medium: Memory}}
        {{- if $host }}
        - {name: socket, hostPath: {path: {{ include "kvstore.socketFolder" . }}, type: DirectoryOrCreate}}
        {{- end }}
{{- end }}

{{- if and (eq .Values.profile "host") .Values.node.keepPool }}
{{- $name := include "kvstore.name" . }}
{{- $socket := include "kvstore.socketFolder" . }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "kvstore.metadata" (list $ "holder") | nindent 2 }}
spec:
  # It holds a node's pool while that node is replaced, so an upgrade must leave it running.
  updateStrategy: {type: OnDelete}
  selector: {matchLabels: {app: {{ $name }}-holder}}
  template:
    {{- include "kvstore.pod" (list $ "holder" .Values.node) | nindent 4 }}
      securityContext: {runAsUser: 0, runAsGroup: {{ int .Values.group }}, fsGroup: {{ int .Values.group }}}
      containers:
        - name: holder
          {{- include "kvstore.image" (list $ .Values.image.repository) | nindent 10 }}
          args: [hold, {{ $socket }}/hold.sock]
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          # It never touches the pool, so none of that is charged to it.
          resources:
            requests: {cpu: 10m, memory: 128Mi}
            limits: {memory: 256Mi}
          volumeMounts:
            - {name: socket, mountPath: {{ $socket }}}
      volumes:
        - {name: socket, hostPath: {path: {{ $socket }}, type: DirectoryOrCreate}}
{{- end }}

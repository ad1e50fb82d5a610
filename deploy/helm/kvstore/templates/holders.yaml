{{- if and (eq .Values.profile "host") .Values.node.keepPool }}
{{- $name := include "kvstore.name" . }}
{{- $socket := include "kvstore.socketFolder" . }}
{{- $live := lookup "apps/v1" "DaemonSet" .Release.Namespace (printf "%s-holder" $name) }}
{{- $node := .Values.node }}
{{- $pod := include "kvstore.pod" (list $ "holder" $node) }}
{{- $image := include "kvstore.image" . }}
{{- /* A holder keeps a pool while its node is replaced, so holders that run keep their pods. */}}
{{- if and (dig "status" "numberReady" 0 $live) (not $node.replaceHolders) }}
{{- $running := $live.spec.template }}
{{- $pod = set (fromYaml $pod) "metadata" (pick $running.metadata "labels" "annotations") | toYaml }}
{{- $image = pick (first $running.spec.containers) "image" "imagePullPolicy" | toYaml }}
{{- end }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "kvstore.metadata" (list $ "holder") | nindent 2 }}
spec:
  {{- /* Even an empty list shows that Helm sees the cluster, and so can keep the pods as above. */}}
  {{- if lookup "apps/v1" "DaemonSet" .Release.Namespace "" }}
  # Helm waits until every pod is current, so what still changes must roll out.
  updateStrategy: {type: RollingUpdate}
  {{- else }}
  # It holds a node's pool while that node is replaced, so an upgrade must leave it running.
  updateStrategy: {type: OnDelete}
  {{- end }}
  selector: {matchLabels: {app: {{ $name }}-holder}}
  template:
    {{- $pod | nindent 4 }}
      {{- include "kvstore.podSecurity" (list $ $node "root") | nindent 6 }}
      containers:
        - name: holder
          {{- $image | nindent 10 }}
          args: [hold, {{ $socket }}/hold.sock]
          {{- include "kvstore.containerSecurity" (list $node list) | nindent 10 }}
          # It never touches the pool, so none of that is charged to it.
          resources:
            requests: {cpu: 10m, memory: 128Mi}
            limits: {memory: 256Mi}
          volumeMounts:
            - {name: socket, mountPath: {{ $socket }}}
      volumes:
        - {name: socket, hostPath: {path: {{ $socket }}, type: DirectoryOrCreate}}
{{- end }}

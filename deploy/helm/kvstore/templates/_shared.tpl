{{/* What the names of all objects begin with. */}}
{{- define "kvstore.name" -}}
{{- $name := ternary .Release.Name (printf "%s-kvstore" .Release.Name) (contains "kvstore" .Release.Name) -}}
{{- if or (gt (len $name) 46) (not (regexMatch "^[a-z][a-z0-9-]*$" $name)) -}}
{{- fail (printf "%s cannot begin the names of Services and pods; give the release a short name of letters, digits and dashes that begins with a letter" $name) -}}
{{- end -}}
{{- $name -}}
{{- end -}}

{{/* Takes (list $ COMPONENT). Selectors use only the label "app". */}}
{{- define "kvstore.labels" -}}
{{- $root := first . -}}
app: {{ include "kvstore.name" $root }}-{{ last . }}
app.kubernetes.io/name: kvstore
app.kubernetes.io/instance: {{ $root.Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end -}}

{{/* Takes (list $ COMPONENT). */}}
{{- define "kvstore.metadata" -}}
name: {{ include "kvstore.name" (first .) }}-{{ last . }}
labels:
  {{- include "kvstore.labels" . | nindent 2 }}
{{- end -}}

{{/* Takes (list $ COMPONENT ITS_VALUES): a pod's metadata, and what all pods' specs have. */}}
{{- define "kvstore.pod" -}}
{{- $root := first . -}}
{{- $own := last . -}}
metadata:
  labels:
    {{- include "kvstore.labels" (initial .) | nindent 4 }}
  {{- with $own.podAnnotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  automountServiceAccountToken: false
  # Kubernetes would make variables KVSTORE_* of the Services, and the node reads such variables.
  enableServiceLinks: false
  {{- with $root.Values.image.pullSecrets }}
  imagePullSecrets:
    {{- range . }}
    - {name: {{ quote . }}}
    {{- end }}
  {{- end }}
  {{- range $key := list "nodeSelector" "tolerations" "affinity" "priorityClassName" }}
  {{- if get $own $key }}
  {{- pick $own $key | toYaml | nindent 2 }}
  {{- end }}
  {{- end }}
{{- end -}}

{{/* Takes (list $ REPOSITORY). */}}
{{- define "kvstore.image" -}}
{{- $root := first . -}}
image: {{ printf "%s:%s" (last .) ($root.Values.image.tag | default $root.Chart.AppVersion) | quote }}
imagePullPolicy: {{ $root.Values.image.pullPolicy }}
{{- end -}}

{{/* The securityContext of a daemon's pod. */}}
{{- define "kvstore.notRoot" -}}
{{- $id := int .Values.group -}}
{runAsNonRoot: true, runAsUser: {{ $id }}, runAsGroup: {{ $id }}, fsGroup: {{ $id }}}
{{- end -}}

{{- define "kvstore.tokenSecret" -}}
{{- .Values.token.existingSecret | default (printf "%s-token" (include "kvstore.name" .)) -}}
{{- end -}}

{{/* Takes (list VOLUME SECRET). 288 is the mode 0440, which every reader of YAML takes alike. */}}
{{- define "kvstore.secretVolume" -}}
- {name: {{ first . }}, secret: {secretName: {{ last . | quote }}, defaultMode: 288}}  # 0440
{{- end -}}

{{/* The node tells clients its socket's path, so the folder has this path in every pod. */}}
{{- define "kvstore.socketFolder" -}}
/run/{{ include "kvstore.name" . }}-node
{{- end -}}

{{/* A size of values.yaml, in MiB. */}}
{{- define "kvstore.mib" -}}
{{- mul (regexFind "^[0-9]+" . | atoi) (get (dict "M" 1 "G" 1024 "T" 1048576) (regexFind "[MGT]" .)) -}}
{{- end -}}

{{/* Takes the values of the node: what it both requests and is limited to. */}}
{{- define "kvstore.nodeLimits" -}}
{{- $dram := include "kvstore.mib" .dram | atoi -}}
{{- /* The pool is made of whole frames of 2 MiB. */ -}}
{{- $pool := add $dram (mod $dram 2) -}}
{{- $perDisk := add 256 (div (include "kvstore.mib" .ssd.capacity) 1024) -}}
{{- $overhead := add 1024 (div $pool 50) (mul (len .ssd.disks) $perDisk) -}}
{{- with .memoryOverhead }}{{ $overhead = include "kvstore.mib" . | atoi }}{{ end -}}
{{- $limits := dict "memory" (printf "%dMi" (add $pool $overhead)) -}}
{{- if .hugePages -}}
{{- $limits = dict "memory" (printf "%dMi" $overhead) "hugepages-2Mi" (printf "%dMi" $pool) -}}
{{- end -}}
{{- merge $limits .extraResources | toYaml -}}
{{- end -}}

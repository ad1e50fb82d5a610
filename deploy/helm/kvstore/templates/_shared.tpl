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
{{- with $root.Values.commonLabels }}
{{ toYaml . }}
{{- end }}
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
    {{- $labels := include "kvstore.labels" (initial .) }}
    {{- with $own.podLabels }}{{ $labels = mergeOverwrite (fromYaml $labels) . | toYaml }}{{ end }}
    {{- $labels | nindent 4 }}
  {{- with $own.podAnnotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with include "kvstore.account" $root }}
  serviceAccountName: {{ quote . }}
  {{- end }}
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

{{/* Empty for the namespace's default. After --reuse-values, newer values are missing. */}}
{{- define "kvstore.account" -}}
{{- $account := .Values.serviceAccount | default dict -}}
{{- if $account.name }}{{ $account.name }}{{ else if $account.create }}{{ include "kvstore.name" . }}{{ end -}}
{{- end -}}

{{/* Helm reads a tag of digits as a number, and would print a long one with an exponent. */}}
{{- define "kvstore.tag" -}}
{{- $tag := .Values.image.tag -}}
{{- if or (kindIs "float64" $tag) (kindIs "int64" $tag) -}}
{{- int64 $tag -}}
{{- else -}}
{{- $tag | default .Chart.AppVersion -}}
{{- end -}}
{{- end -}}

{{/* The daemons' image. */}}
{{- define "kvstore.image" -}}
{{- $image := .Values.image -}}
image: "{{ $image.repository }}:{{ include "kvstore.tag" . }}{{ with $image.digest }}@{{ . }}{{ end }}"
imagePullPolicy: {{ $image.pullPolicy }}
{{- end -}}

{{/* Takes (list $ ITS_VALUES USER): the securityContext of a daemon's pod. USER is "root" or "own". */}}
{{- define "kvstore.podSecurity" -}}
{{- $id := int (first .).Values.group -}}
{{- $context := dict "runAsUser" 0 "runAsGroup" $id "fsGroup" $id -}}
{{- if ne (last .) "root" -}}
{{- $_ := mergeOverwrite $context (dict "runAsNonRoot" true "runAsUser" $id) -}}
{{- end -}}
{{- include "kvstore.security" (list $context (index . 1).podSecurityContext) -}}
{{- end -}}

{{/* Takes (list ITS_VALUES CAPABILITIES): the securityContext of a daemon's container. */}}
{{- define "kvstore.containerSecurity" -}}
{{- $capabilities := dict "drop" (list "ALL") -}}
{{- with last . }}{{ $_ := set $capabilities "add" . }}{{ end -}}
{{- $context := dict "allowPrivilegeEscalation" false "capabilities" $capabilities -}}
{{- include "kvstore.security" (list $context (first .).securityContext) -}}
{{- end -}}

{{/* Takes (list DEFAULTS GIVEN). */}}
{{- define "kvstore.security" -}}
securityContext:
  {{- mergeOverwrite (first .) (last . | default dict) | toYaml | nindent 2 }}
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

{{/* What a node both requests and is limited to. files/sizing.json has the formula's terms. */}}
{{- define "kvstore.nodeLimits" -}}
{{- $terms := (.Files.Get "files/sizing.json" | fromJson).node -}}
{{- with .Values.node -}}
{{- $dram := include "kvstore.mib" .dram | atoi -}}
{{- /* The pool is made of whole frames of 2 MiB. */ -}}
{{- $pool := add $dram (mod $dram 2) -}}
{{- $disks := len .ssd.disks -}}
{{- $capacity := include "kvstore.mib" .ssd.capacity | atoi -}}
{{- $needed := div (add (mul $pool $terms.poolMibPerTib) (mul $disks $capacity $terms.ssdMibPerTib)) 1048576 -}}
{{- /* Earlier charts gave this much, and a node with smaller blocks may need it. */ -}}
{{- $least := add (div $pool 50) (mul $disks (add 256 (div $capacity 1024))) -}}
{{- $overhead := add $terms.mib (max (add $needed (mul $disks $terms.diskMib)) $least) -}}
{{- with .memoryOverhead }}{{ $overhead = include "kvstore.mib" . | atoi }}{{ end -}}
{{- $limits := dict "memory" (printf "%dMi" (add $pool $overhead)) -}}
{{- if .hugePages -}}
{{- $limits = dict "memory" (printf "%dMi" $overhead) "hugepages-2Mi" (printf "%dMi" $pool) -}}
{{- end -}}
{{- merge $limits .extraResources | toYaml -}}
{{- end -}}
{{- end -}}

{{/* The MiB that a full node adds to each master. */}}
{{- define "kvstore.indexMib" -}}
{{- $terms := (.Files.Get "files/sizing.json" | fromJson).master -}}
{{- $ssd := mul (len .Values.node.ssd.disks) (include "kvstore.mib" .Values.node.ssd.capacity) -}}
{{- add1 (div (mul (add (include "kvstore.mib" .Values.node.dram) $ssd) $terms.mibPerTib) 1048576) -}}
{{- end -}}

{{/* Takes the values of node.ssd: the volumeClaimTemplates of the profile baseline. */}}
{{- define "kvstore.claims" -}}
{{- $capacity := include "kvstore.mib" .capacity | atoi -}}
{{- range $index, $disk := .disks }}
{{- $size := add $capacity (div $capacity 50) 64 }}
{{- with $disk.size }}{{ $size = include "kvstore.mib" . }}{{ end }}
- metadata: {name: ssd-{{ $index }}}
  spec:
    accessModes: [ReadWriteOnce]
    {{- with $disk.storageClass }}
    storageClassName: {{ quote . }}
    {{- end }}
    resources: {requests: {storage: {{ $size }}Mi}}
{{- end }}
{{- end -}}

{{/* Takes volumeClaimTemplates: their sizes and classes, as text that can be compared. */}}
{{- define "kvstore.claimSizes" -}}
{{- $sizes := list -}}
{{- range . -}}
{{- $mib := include "kvstore.mib" .spec.resources.requests.storage -}}
{{- $sizes = append $sizes (printf "%sMi of %s" $mib (.spec.storageClassName | default "the default class")) -}}
{{- end -}}
{{- join ", " $sizes | default "none" -}}
{{- end -}}

{{/* Whether the user gives a node its addresses, which the chart's --advertise would override. */}}
{{- define "kvstore.addressed" -}}
{{- regexFind "\"(--listen|--advertise|KVSTORE_ADVERTISE)[=\"]" (toJson (list .extraArgs .extraEnv)) -}}
{{- end -}}

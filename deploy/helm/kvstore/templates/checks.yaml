{{- /* The rules between values. values.schema.json checks each value by itself. */ -}}
{{- $host := eq .Values.profile "host" -}}

{{- $labels := dict "commonLabels" .Values.commonLabels -}}
{{- range list "node" "master" "conductor" "exampleEngine" -}}
{{- $_ := set $labels (printf "%s.podLabels" .) (get $.Values .).podLabels -}}
{{- end -}}
{{- range $value, $given := $labels -}}
{{- range $key, $_ := $given -}}
{{- if regexMatch "^app(\\.kubernetes\\.io/(name|instance|component))?$" $key -}}
{{- fail (printf "%s has the label %s, which the chart sets itself" $value $key) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- with .Values.node -}}
{{- range .ssd.disks -}}
{{- if and $host (or (not .hostPath) .storageClass .size) -}}
{{- fail "in the profile host, each of node.ssd.disks is {hostPath: FOLDER}" -}}
{{- else if and (not $host) .hostPath -}}
{{- fail "the profile baseline allows no hostPath; write each of node.ssd.disks as {storageClass: NAME}" -}}
{{- end -}}
{{- if and .size (le (include "kvstore.mib" .size | atoi) (include "kvstore.mib" $.Values.node.ssd.capacity | atoi)) -}}
{{- fail "the size of a disk in node.ssd.disks must be above node.ssd.capacity" -}}
{{- end -}}
{{- end -}}
{{- if and $host (ne (len .ssd.disks) (len (uniq .ssd.disks))) -}}
{{- fail "node.ssd.disks names a folder twice" -}}
{{- end -}}
{{- if lt (include "kvstore.mib" .ssd.capacity | atoi) 16 -}}
{{- fail "node.ssd.capacity must be at least 16MiB" -}}
{{- end -}}
{{- if and .capabilities (not $host) -}}
{{- fail "node.capabilities needs the profile host" -}}
{{- end -}}
{{- if and .nics (or (not $host) (include "kvstore.addressed" .)) -}}
{{- fail "node.nics needs the profile host, and no --listen or --advertise of your own" -}}
{{- end -}}
{{- if eq (int .port) (int .metricsPort) -}}
{{- fail "node.port and node.metricsPort must differ" -}}
{{- end -}}
{{- end -}}

{{- /* Kubernetes would refuse this only after Helm has changed the other objects. */ -}}
{{- $nodes := printf "%s-node" (include "kvstore.name" .) -}}
{{- with and (not $host) (lookup "apps/v1" "StatefulSet" .Release.Namespace $nodes) -}}
{{- $has := include "kvstore.claimSizes" .spec.volumeClaimTemplates -}}
{{- $wants := include "kvstore.claimSizes" (include "kvstore.claims" $.Values.node.ssd | fromYamlArray) -}}
{{- if ne $has $wants -}}
{{- fail (printf "node.ssd would change each node's claims from (%s) to (%s), which a StatefulSet does not allow. Nothing was changed. Resize the claims ssd-*-%s-* that exist, run `kubectl -n %s delete statefulset %s --cascade=orphan`, which leaves the pods running, and upgrade again" $has $wants $nodes $.Release.Namespace $nodes) -}}
{{- end -}}
{{- end -}}

{{- with .Values.etcd -}}
{{- if and (gt (int $.Values.master.replicas) 1) (not .endpoints) -}}
{{- fail "several masters elect their leader in etcd; give etcd.endpoints, or master.replicas=1" -}}
{{- end -}}
{{- if and $.Values.master.persistence.enabled .endpoints -}}
{{- fail "master.persistence is for a master without etcd; leave out one of it and etcd.endpoints" -}}
{{- end -}}
{{- if and .tlsSecret (or (not .endpoints) (contains "http://" (join " " .endpoints))) -}}
{{- fail "etcd.tlsSecret needs etcd.endpoints that all begin with https://" -}}
{{- end -}}
{{- if and .clientCertificate (not .tlsSecret) -}}
{{- fail "etcd.clientCertificate needs etcd.tlsSecret" -}}
{{- end -}}
{{- end -}}

{{- with .Values.conductor -}}
{{- if .enabled -}}
{{- if and .decode (not .prefill) -}}
{{- fail "conductor.decode needs conductor.prefill; engines that do both belong in conductor.engines" -}}
{{- else if and .prefill (not (or .decode .engines)) -}}
{{- fail "conductor.prefill needs conductor.decode" -}}
{{- else if not (or .engines .prefill $.Values.exampleEngine.enabled) -}}
{{- fail "the conductor has no engine; give conductor.engines, or exampleEngine.enabled=true" -}}
{{- end -}}
{{- end -}}
{{- end -}}

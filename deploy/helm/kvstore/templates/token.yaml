{{- /*
A rollback restores all that a release has, which would undo a rotation. So the secret is a hook,
which no release owns, and it is rendered only while it is missing.
Charts up to 0.3 had it in the release, and Helm deletes what a release no longer has. Such a secret
is made again, as it is but for the policy "keep".
*/ -}}
{{- if not .Values.token.existingSecret }}
{{- $live := lookup "v1" "Secret" .Release.Namespace (include "kvstore.tokenSecret" .) }}
{{- $annotations := dig "metadata" "annotations" dict $live }}
{{- $owned := eq (get $annotations "meta.helm.sh/release-name") .Release.Name }}
{{- if or (not $live) (and $owned (ne (get $annotations "helm.sh/resource-policy") "keep")) }}
{{- $metadata := include "kvstore.metadata" (list $ "token") | fromYaml }}
{{- $_ := merge $metadata.labels (dig "metadata" "labels" dict $live) }}
{{- $hook := dict "helm.sh/hook" "pre-install,pre-upgrade" "helm.sh/resource-policy" "keep" }}
apiVersion: v1
kind: Secret
metadata:
  {{- set $metadata "annotations" (merge $hook $annotations) | toYaml | nindent 2 }}
data:
  {{- $live.data | default (dict "token" (randAlphaNum 64 | b64enc)) | toYaml | nindent 2 }}
{{- end }}
{{- end }}

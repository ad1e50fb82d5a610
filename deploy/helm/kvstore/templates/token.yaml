{{- if not .Values.token.existingSecret }}
{{- $kept := lookup "v1" "Secret" .Release.Namespace (include "kvstore.tokenSecret" .) }}
apiVersion: v1
kind: Secret
metadata:
  {{- include "kvstore.metadata" (list $ "token") | nindent 2 }}
data:
  {{- $kept.data | default (dict "token" (randAlphaNum 64 | b64enc)) | toYaml | nindent 2 }}
{{- end }}

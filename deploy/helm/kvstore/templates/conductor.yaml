{{- if .Values.conductor.enabled }}
{{- $name := include "kvstore.name" . }}
{{- $conductor := .Values.conductor }}
{{- $tls := .Values.master.grpcTlsSecret }}
apiVersion: v1
kind: Service
metadata:
  {{- include "kvstore.metadata" (list $ "conductor") | nindent 2 }}
spec:
  selector: {app: {{ $name }}-conductor}
  ports:
    - {name: http, port: 8080}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "kvstore.metadata" (list $ "conductor") | nindent 2 }}
spec:
  # A conductor knows only the requests that it has sent itself.
  replicas: 1
  selector: {matchLabels: {app: {{ $name }}-conductor}}
  template:
    {{- include "kvstore.pod" (list $ "conductor" $conductor) | nindent 4 }}
      {{- include "kvstore.podSecurity" (list $ $conductor "own") | nindent 6 }}
      terminationGracePeriodSeconds: {{ add $conductor.drainSeconds 10 }}
      containers:
        - name: conductor
          {{- include "kvstore.image" . | nindent 10 }}
          args:
            - conductor
            - serve
            - --listen=0.0.0.0:8080
            {{- range $flag, $urls := dict "engine" $conductor.engines "prefill" $conductor.prefill "decode" $conductor.decode }}
            {{- range $urls }}
            - {{ printf "--%s=%s" $flag . | quote }}
            {{- end }}
            {{- end }}
            {{- if not (or $conductor.engines $conductor.prefill) }}
            - --engine=dns+http://{{ $name }}-engine:8000
            {{- end }}
            {{- if $tls }}
            - --master={{ $name }}-master:7501
            - --master-ca=/etc/kvstore-tls/ca.crt
            - --token-file=/etc/kvstore/token
            {{- end }}
            - --metrics=0.0.0.0:9600
            - --drain-s={{ int $conductor.drainSeconds }}
            {{- range $conductor.extraArgs }}
            - {{ quote . }}
            {{- end }}
          {{- with $conductor.extraEnv }}
          env:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          ports:
            - {name: http, containerPort: 8080}
            - {name: metrics, containerPort: 9600}
          livenessProbe: {httpGet: {path: /healthz, port: metrics}, timeoutSeconds: 5}
          readinessProbe: {tcpSocket: {port: http}}
          {{- include "kvstore.containerSecurity" (list $conductor list) | nindent 10 }}
          resources:
            {{- toYaml $conductor.resources | nindent 12 }}
          {{- if $tls }}
          volumeMounts:
            - {name: token, mountPath: /etc/kvstore, readOnly: true}
            - {name: tls, mountPath: /etc/kvstore-tls, readOnly: true}
      volumes:
        {{- include "kvstore.secretVolume" (list "token" (include "kvstore.tokenSecret" .)) | nindent 8 }}
        # It does not get the masters' private key.
        - {name: tls, secret: {secretName: {{ quote $tls }}, items: [{key: ca.crt, path: ca.crt}]}}
          {{- end }}
{{- end }}

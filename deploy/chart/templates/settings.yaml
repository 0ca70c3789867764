apiVersion: v1
kind: ConfigMap
metadata: {name: megalfs, namespace: {{ .Release.Namespace }}}
data:
  config.toml: |
    {{- include "megalfs.node.toml" . | trim | nindent 4 }}
  tracker.toml: |
    {{- include "megalfs.tracker.toml" . | trim | nindent 4 }}
  namespaces.json: |
    {{ toRawJson .Values.namespaces }}

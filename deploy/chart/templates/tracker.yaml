# Headless: behind one translated address, the tracker would see all nodes as one machine.
apiVersion: v1
kind: Service
metadata: {name: megalfs-tracker, namespace: {{ .Release.Namespace }}}
spec:
  clusterIP: None
  selector: {app: megalfs-tracker}
  ports: [{name: http, port: 7426}]
{{- if .Values.tracker.loadBalancer }}
---
apiVersion: v1
kind: Service
metadata: {name: megalfs-outside, namespace: {{ .Release.Namespace }}}
spec:
  type: LoadBalancer
  externalTrafficPolicy: Local # the tracker must see the publisher's own address
  selector: {app: megalfs-tracker}
  ports: [{name: http, port: 7426}]
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: megalfs-tracker, namespace: {{ .Release.Namespace }}}
spec:
  selector: {matchLabels: {app: megalfs-tracker}}
  strategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 0, maxUnavailable: 1}} # one at a time, for its port
  template:
    metadata:
      labels: {app: megalfs-tracker}
      annotations: {megalfs.dev/settings: {{ include "megalfs.tracker.toml" . | sha256sum | trunc 16 | quote }}}
    spec:
      {{- with .Values.tracker.node }}
      nodeSelector: {kubernetes.io/hostname: {{ quote . }}}
      tolerations: [{operator: Exists}]
      hostNetwork: true
      {{- end }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{ toJson . }}
      {{- end }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532, runAsNonRoot: true}
      containers:
        - name: tracker
          image: {{ .Values.image }}
          args: [tracker]
          env: [{name: MEGALFS_ROOT, value: /tmp/megalfs}]
          ports: [{name: http, containerPort: 7426}]
          readinessProbe: {httpGet: {path: /readyz, port: http}, periodSeconds: 2}
          securityContext: {{ include "megalfs.unprivileged" . }}
          resources: {{ toJson .Values.tracker.resources }}
          volumeMounts:
            - {name: config, mountPath: /etc/megalfs}
            - {name: secret, mountPath: /run/megalfs}
      volumes:
        - {name: config, configMap: {name: megalfs, items: [{key: tracker.toml, path: config.toml}]}}
        - {name: secret, secret: {secretName: {{ include "megalfs.secret" . }}, defaultMode: 288}} # 0440

# kubectl apply -f kubernetes.yaml: a tracker, a node on every machine with GPUs, and a pod that reads a model.
# First push the image of Containerfile to your registry, and put its name in place of each `image: megalfs`.
# Where /srv is read-only (GKE's Container-Optimized OS, Talos), put /var/lib/models in place of each /srv/models.
apiVersion: v1
kind: Namespace
metadata:
  name: megalfs
  labels: {pod-security.kubernetes.io/enforce: privileged} # stricter levels refuse hostPath and hostNetwork
---
# GKE admits system-node-critical pods outside kube-system only with such a quota ("insufficient quota to match these scopes").
apiVersion: v1
kind: ResourceQuota
metadata: {name: megalfs-critical-pods, namespace: megalfs}
spec:
  hard: {pods: "10000"}
  scopeSelector:
    matchExpressions: [{scopeName: PriorityClass, operator: In, values: [system-node-critical]}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: megalfs, namespace: megalfs}
data:
  config.toml: |
    trackers = ["http://megalfs-tracker.megalfs.svc.cluster.local:7427"]
    discover = false
    trusted_keys = ["did:key:z6MknRZzdcaYJqHWR1dGCZtYNVVswMu3Joxcq6k7RNjGkU3u"]  # megalfs auth show, where you publish
    keep = ["llama-4-scout"]
    keep_dir = "/models"
    keep_quota = "1TB"
    log = "json"
---
# Headless: behind one translated address, the tracker would see all nodes as one machine.
apiVersion: v1
kind: Service
metadata: {name: megalfs-tracker, namespace: megalfs}
spec:
  clusterIP: None
  selector: {app: megalfs-tracker}
  ports: [{name: http, port: 7427}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: megalfs-tracker, namespace: megalfs}
spec:
  selector: {matchLabels: {app: megalfs-tracker}}
  template:
    metadata: {labels: {app: megalfs-tracker}}
    spec:
      containers:
        - name: tracker
          image: megalfs
          args: [tracker]
          env: [{name: MEGALFS_ROOT, value: /tmp/megalfs}]
          ports: [{name: http, containerPort: 7427}]
          readinessProbe: {httpGet: {path: /readyz, port: http}}
          resources: {requests: {cpu: 50m, memory: 128Mi}, limits: {memory: 1Gi}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: megalfs, namespace: megalfs}
spec:
  selector: {matchLabels: {app: megalfs}}
  updateStrategy: {rollingUpdate: {maxUnavailable: 10%}}
  template:
    metadata: {labels: {app: megalfs}}
    spec:
      nodeSelector: {nvidia.com/gpu.present: "true"} # set by NVIDIA's GPU Operator; use your own label without it
      tolerations: [{operator: Exists}]
      priorityClassName: system-node-critical
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      terminationGracePeriodSeconds: 45
      securityContext: {runAsUser: 65532, runAsGroup: 65532, runAsNonRoot: true}
      initContainers:
        - name: own-directory
          image: megalfs
          command: [chown, "65532:65532", /models]
          securityContext: {runAsUser: 0, runAsNonRoot: false}
          volumeMounts: [{name: models, mountPath: /models}]
      containers:
        - name: node
          image: megalfs
          args: [node, start, --advertise, "$(HOST_IP):7427"] # with IPv6: "[$(HOST_IP)]:7427"
          env:
            - {name: HOST_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
            - {name: MEGALFS_HOST, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          ports: [{name: http, containerPort: 7427}]
          livenessProbe: {httpGet: {path: /healthz, port: http}, periodSeconds: 20, failureThreshold: 6}
          readinessProbe: {httpGet: {path: /readyz, port: http}}
          resources: {requests: {cpu: 500m, memory: 512Mi}, limits: {memory: 4Gi}}
          volumeMounts:
            - {name: models, mountPath: /models}
            - {name: config, mountPath: /etc/megalfs}
      volumes:
        - {name: models, hostPath: {path: /srv/models, type: DirectoryOrCreate}}
        - {name: config, configMap: {name: megalfs}}
---
apiVersion: v1
kind: Pod
metadata: {name: example, namespace: megalfs}
spec:
  restartPolicy: Never
  nodeSelector: {nvidia.com/gpu.present: "true"}
  tolerations: [{key: nvidia.com/gpu, operator: Exists}]
  initContainers:
    - name: weights # waits until the node of this machine has a complete version
      image: docker.io/library/busybox:1.36
      command: [sh, -c, 'until wget -qO- "http://$HOST_IP:7427/readyz?name=llama-4-scout"; do sleep 2; done']
      env: [{name: HOST_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}]
  containers:
    - name: server
      image: docker.io/vllm/vllm-openai:latest
      args: [--model, /models/llama-4-scout]
      resources: {limits: {nvidia.com/gpu: "8"}}
      volumeMounts: [{name: models, mountPath: /models, readOnly: true}]
  volumes:
    - {name: models, hostPath: {path: /srv/models, type: Directory}}

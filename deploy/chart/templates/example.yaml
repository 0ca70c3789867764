{{- if .Values.standalone }}
# An example. It starts when its model is whole on its machine.
apiVersion: v1
kind: Pod
metadata: {name: vllm, namespace: {{ .Release.Namespace }}}
spec:
  nodeSelector: {{ toJson .Values.nodes.selector }}
  tolerations: [{key: nvidia.com/gpu, operator: Exists}]
  enableServiceLinks: false
  containers:
    - name: server
      image: docker.io/vllm/vllm-openai:latest
      args: [--model, /model, --served-model-name, llama-4-scout, --tensor-parallel-size, "8", --max-model-len, "131072"]
      ports: [{name: http, containerPort: 8000}]
      resources: {limits: {nvidia.com/gpu: "8"}}
      volumeMounts:
        - {name: model, mountPath: /model}
        - {name: shm, mountPath: /dev/shm} # the eight workers exchange tensors there; the default has 64 MiB
  volumes:
    - {name: model, csi: {driver: csi.megalfs.dev, readOnly: true, volumeAttributes: {name: llama-4-scout}}}
    - {name: shm, emptyDir: {medium: Memory, sizeLimit: 32Gi}}
{{- end }}

# Prepares the pods to run several nodes each. See "Use more cores" in docs/guides/kubernetes.md.
# kubectl patch statefulset/paxoskv --patch-file deploy/kubernetes-cores.yaml
spec:
  template:
    spec:
      # A key's replicas are in different pods. This keeps those pods on different hosts, however few hosts are left.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: paxoskv
      containers:
        - name: paxoskv
          args: [host]
          env:
            # The pod's nodes share half of its memory limit.
            - name: PAXOSKV_CACHE_BYTES
              value: auto
          resources:
            requests: {cpu: "2", memory: 4Gi}
            limits: {memory: 4Gi}

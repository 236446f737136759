# Enables TLS with the certificate in the Secret paxoskv-tls. See docs/guides/kubernetes.md.
# kubectl patch statefulset/paxoskv --patch-file deploy/kubernetes-tls.yaml
spec:
  template:
    spec:
      containers:
        - name: paxoskv
          env:
            - name: PAXOSKV_TLS_DIR
              value: /etc/paxoskv-tls
          volumeMounts:
            - {name: tls, mountPath: /etc/paxoskv-tls, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: paxoskv-tls, defaultMode: 0440}

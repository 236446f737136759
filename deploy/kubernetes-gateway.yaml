# An application with a gateway as its sidecar, in the namespace of the nodes in kubernetes.yaml.
# It needs Kubernetes 1.29 or later. Set both images, then: kubectl apply -f deploy/kubernetes-gateway.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: app
spec:
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: app
  template:
    metadata:
      labels:
        app.kubernetes.io/name: app
    spec:
      automountServiceAccountToken: false
      # Service links would add unrelated PAXOSKV_ variables.
      enableServiceLinks: false
      # The application stops first. The gateway then takes up to 11 s of what is left to finish its calls.
      terminationGracePeriodSeconds: 45
      initContainers:
        - name: gateway
          image: paxoskv:0.7.0
          # This makes it a sidecar, which starts before the application and stops after it.
          restartPolicy: Always
          args: [gateway]
          env:
            # Each node by its name. A Service would hide from the gateway which node has failed.
            - name: PAXOSKV_ENDPOINTS
              value: paxoskv-0.paxoskv-nodes:7401,paxoskv-1.paxoskv-nodes:7401,paxoskv-2.paxoskv-nodes:7401
            # Only this pod's containers reach these. With a login, also set PAXOSKV_GATEWAY_TRUST_LOCAL_USERS to "1".
            - name: PAXOSKV_GATEWAY_LISTEN_REDIS
              value: 127.0.0.1:6379
            # Not the default port, 8080, which the application may use itself.
            - name: PAXOSKV_GATEWAY_LISTEN_API
              value: 127.0.0.1:7701
            # Probes come from outside the pod. This port serves no data.
            - name: PAXOSKV_GATEWAY_LISTEN_HTTP
              value: "[::]:7601"
          ports:
            - {name: gateway-http, containerPort: 7601}
          # /livez does not depend on the cluster. There is no readiness probe, because an outage of the cluster would
          # then take all of the application's pods out of service.
          startupProbe:
            httpGet: {path: /livez, port: gateway-http}
            periodSeconds: 1
            failureThreshold: 120
          livenessProbe:
            httpGet: {path: /livez, port: gateway-http}
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            # This covers all of the gateway's buffers at once. See "Size its memory" in docs/guides/any-language.md.
            limits: {memory: 3Gi}
          # The user is set here and not for the pod, so that the application keeps its own.
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            seccompProfile: {type: RuntimeDefault}
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
      containers:
        - name: app
          image: your-application:1.0
          env:
            - name: REDIS_URL
              value: redis://127.0.0.1:6379
            - name: KV_API_URL
              value: http://127.0.0.1:7701

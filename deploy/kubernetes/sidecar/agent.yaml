# ../memory/stateful-set.yaml gives the reasons for the agent's settings.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: app
spec:
  template:
    spec:
      # An init container that takes a lease must come after this one.
      initContainers:
        - name: leasehold
          # A native sidecar stops after your program. An ordinary container would stop while the program still holds leases.
          restartPolicy: Always
          image: leasehold
          imagePullPolicy: IfNotPresent
          args: [agent]
          env:
            - { name: LEASEHOLD_DISCOVER, value: "app-agents:7100" }
            - { name: LEASEHOLD_EXPECT, value: "3" }
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef: { fieldPath: metadata.namespace }
            - { name: LEASEHOLD_CLUSTER_NAME, value: app.$(POD_NAMESPACE) }
            - name: LEASEHOLD_ZONE
              valueFrom:
                fieldRef: { fieldPath: spec.nodeName }
            - { name: LEASEHOLD_SECRET_FILE, value: /etc/leasehold/secret }
            - { name: LEASEHOLD_HTTP, value: "[::]:7180" }
          livenessProbe:
            httpGet: { path: /livez, port: 7180, scheme: HTTPS }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # The pod is ready when this probe and that of your program pass.
          readinessProbe:
            httpGet: { path: "/readyz?rollout", port: 7180, scheme: HTTPS }
            periodSeconds: 2
            timeoutSeconds: 2
          resources:
            requests: { cpu: 100m, memory: 128Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - { name: secret, mountPath: /etc/leasehold, readOnly: true }
      containers:
        - name: app
          # The program keeps the cluster name and the secret. It also keeps the probe of port 8080: put your own in its place.
          env:
            - { name: LEASEHOLD_CONNECT, value: "127.0.0.1:7100" }
            - { name: LEASEHOLD_DISCOVER, $patch: delete }
            - { name: LEASEHOLD_EXPECT, $patch: delete }
            - { name: LEASEHOLD_ZONE, $patch: delete }

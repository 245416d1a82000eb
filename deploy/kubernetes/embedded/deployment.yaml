apiVersion: apps/v1
kind: Deployment
metadata:
  name: app
spec:
  replicas: 3
  # An old pod stops only when a new one has joined. So the cluster and its leases outlast an update, although they are in memory.
  strategy:
    rollingUpdate: { maxSurge: 1, maxUnavailable: 0 }
  # The new agent gets time to catch up, so that it can take the vote of the old one.
  minReadySeconds: 10
  selector:
    matchLabels:
      app.kubernetes.io/name: app
  template:
    metadata:
      labels:
        app.kubernetes.io/name: app
    spec:
      # Otherwise each service whose name begins with `leasehold` adds variables that look like settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      # An agent hands its vote over before it exits. Add the time that your program needs before it calls `shutdown`.
      terminationGracePeriodSeconds: 30
      # No zone and no node should have most of the agents.
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: app
          # The pods of the last release are about to go, so they don't count. Remove this before Kubernetes 1.27.
          matchLabelKeys: [pod-template-hash]
      # Not a second constraint: the scheduler would ignore both for nodes without a zone.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: app
                # Otherwise a rollout often ends with two pods on one node. Kubernetes 1.29 and 1.30 ignore this by default.
                # Remove it before 1.29.
                matchLabelKeys: [pod-template-hash]
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: app
          image: app
          imagePullPolicy: IfNotPresent
          # `from_env` reads these. The agent's name is that of the pod.
          env:
            - name: LEASEHOLD_DISCOVER
              value: app-agents:7100
            # No cluster forms with fewer pods. Keep `replicas`, and the minimum of an autoscaler, at or above it.
            - name: LEASEHOLD_EXPECT
              value: "3"
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef: { fieldPath: metadata.namespace }
            # Pods of another program or namespace may get the addresses of these pods, and may have the same secret.
            # A running cluster without a name gets this name pod by pod. A cluster that has a name must keep it.
            - name: LEASEHOLD_CLUSTER_NAME
              value: app.$(POD_NAMESPACE)
            # The leader spreads the votes over these values. With three zones and Kubernetes 1.35 or later, use
            # "metadata.labels['topology.kubernetes.io/zone']". Before 1.35 that is empty, which counts as unset.
            - name: LEASEHOLD_ZONE
              valueFrom:
                fieldRef: { fieldPath: spec.nodeName }
            # Unlike a variable, a file follows changes of the secret. So you can replace the secret without a restart.
            - name: LEASEHOLD_SECRET_FILE
              value: /etc/leasehold/secret
          ports:
            - name: agent
              containerPort: 7100
            - name: app
              containerPort: 8080
          # Your program's own port, which it opens when `allows_rollout()` is true. Any other probe with that condition will do.
          # Never wait for a quorum here: pods without an agent could then block the rollout that would remove them.
          # A liveness probe must not have the condition: an agent that waits for the others must not be restarted.
          readinessProbe:
            tcpSocket: { port: app }
            periodSeconds: 2
          # No limit for the CPU: a throttled agent misses heartbeats.
          resources:
            requests: { cpu: 100m, memory: 128Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: secret
              mountPath: /etc/leasehold
              readOnly: true
      volumes:
        - name: secret
          secret:
            secretName: app-leasehold
            defaultMode: 0440

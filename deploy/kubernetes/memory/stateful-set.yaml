apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: leasehold
spec:
  serviceName: leasehold
  replicas: 3
  # By default, the second pod starts when the first is ready. But the first one waits for the others.
  podManagementPolicy: Parallel
  # In a rolling update, a new agent gets time to become a voter before the next one stops.
  minReadySeconds: 10
  selector:
    matchLabels:
      app.kubernetes.io/name: leasehold
  template:
    metadata:
      labels:
        app.kubernetes.io/name: leasehold
    spec:
      # Otherwise each service whose name begins with `leasehold` adds variables that look like settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      # An agent hands its vote over before it exits.
      terminationGracePeriodSeconds: 30
      # No zone and no node should have most of the agents.
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: leasehold
      # Not a second constraint: the scheduler would ignore both for nodes without a zone.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: leasehold
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: leasehold
          image: leasehold
          imagePullPolicy: IfNotPresent
          args: [agent]
          env:
            - name: LEASEHOLD_DISCOVER
              value: leasehold:7100
            # No cluster forms with fewer pods. Keep `replicas`, and the minimum of an autoscaler, at or above it.
            - name: LEASEHOLD_EXPECT
              value: "3"
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef: { fieldPath: metadata.namespace }
            # Pods of another namespace may get the addresses of these pods, and may have the same secret.
            # A running cluster without a name gets this name pod by pod. A cluster that has a name must keep it.
            - name: LEASEHOLD_CLUSTER_NAME
              value: leasehold.$(POD_NAMESPACE)
            # The leader spreads the votes over these values. With three zones and Kubernetes 1.35 or later, use
            # "metadata.labels['topology.kubernetes.io/zone']". Before 1.35 that is empty, which counts as unset.
            - name: LEASEHOLD_ZONE
              valueFrom:
                fieldRef: { fieldPath: spec.nodeName }
            # Unlike a variable, a file follows changes of the secret. So you can replace the secret without a restart.
            - name: LEASEHOLD_SECRET_FILE
              value: /etc/leasehold/secret
            # All addresses of the pod: IPv4, IPv6 or both. So the probes work in every network.
            - name: LEASEHOLD_HTTP
              value: "[::]:7180"
            # The password of the dashboard, and the bearer token for Prometheus. An agent reads it at its start.
            - name: LEASEHOLD_HTTP_READER_TOKEN_FILE
              value: /etc/leasehold-reader/token
          ports:
            - name: agent
              containerPort: 7100
            - name: https
              containerPort: 7180
          # Also succeeds while the agent waits for the others, so no startup probe is needed: a waiting agent must not be
          # restarted. The port uses TLS, but these two paths need no credentials.
          livenessProbe:
            httpGet: { path: /livez, port: https, scheme: HTTPS }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Without `?rollout`, pods with a wrong image would block the update that corrects it.
          readinessProbe:
            httpGet: { path: "/readyz?rollout", port: https, scheme: HTTPS }
            periodSeconds: 2
            timeoutSeconds: 2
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
            - name: reader
              mountPath: /etc/leasehold-reader
              readOnly: true
      volumes:
        - name: secret
          secret:
            secretName: leasehold
            defaultMode: 0440
        # A Secret of its own, so that Prometheus can have it without the cluster's secret.
        - name: reader
          secret:
            secretName: leasehold-reader
            defaultMode: 0440

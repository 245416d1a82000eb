apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: leasehold
spec:
  # A rolling update of parallel pods stops the next one although another is down, which costs the quorum, and so all leases.
  # ../README.md has the steps for an update. If a StatefulSet with rolling updates refuses this, change its strategy first:
  #
  #   kubectl patch statefulset leasehold --patch '{"spec": {"updateStrategy": {"type": "OnDelete", "rollingUpdate": null}}}'
  updateStrategy:
    type: OnDelete
  template:
    spec:
      containers:
        - name: leasehold
          env:
            # Not the root of the volume, which may contain `lost+found`.
            - name: LEASEHOLD_DATA_DIR
              value: /data/agent
          # No controller waits for this probe. The disruption budget does, and must count only agents that have caught up.
          readinessProbe:
            httpGet: { path: /readyz }
          volumeMounts:
            - name: data
              mountPath: /data
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 2Gi

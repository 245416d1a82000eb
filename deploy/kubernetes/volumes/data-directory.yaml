apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: leasehold
spec:
  template:
    spec:
      containers:
        - name: leasehold
          env:
            # Not the root of the volume, which may contain `lost+found`.
            - name: LEASEHOLD_DATA_DIR
              value: /data/agent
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

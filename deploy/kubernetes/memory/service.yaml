# The DNS name `leasehold`, with the address of each pod. Agents find each other by it, and clients find the agents.
apiVersion: v1
kind: Service
metadata:
  name: leasehold
spec:
  clusterIP: None
  # A pod becomes ready only after the name lists it. And the name must list every agent that runs: otherwise new agents could
  # form a second cluster.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: leasehold
  ports:
    - name: agent
      port: 7100
    - name: https
      port: 7180

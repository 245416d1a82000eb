# The DNS name `app-agents`, with the address of each pod. It is only for the agents and their clients: give the users of your
# program an ordinary service, which leaves out pods that aren't ready.
apiVersion: v1
kind: Service
metadata:
  name: app-agents
spec:
  clusterIP: None
  # A pod becomes ready only after the name lists it. And the name must list every agent that runs, also while its pod is stopped:
  # otherwise new agents could form a second cluster.
  publishNotReadyAddresses: true
  # Only pods with an agent may have this label. Never change it while agents run: they would drop out of DNS.
  selector:
    app.kubernetes.io/name: app
  ports:
    - name: agent
      port: 7100

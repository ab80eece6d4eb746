# For producers. It leads only to agents that take metrics: not to one whose spool is full, or that drains.
apiVersion: v1
kind: Service
metadata:
  name: packetboat
  labels: { app.kubernetes.io/name: packetboat }
spec:
  selector: { app.kubernetes.io/name: packetboat }
  ports:
    - { name: stomp, port: 61613, targetPort: stomp }
    - { name: graphite, port: 2003, targetPort: graphite }
    - { name: graphite-udp, port: 2003, targetPort: graphite-udp, protocol: UDP }
---
# For Prometheus, `packetboat status`, and nodes that collect. It gives each pod a name, also while the pod is not
# ready. Otherwise nobody could watch a full agent, or empty it.
apiVersion: v1
kind: Service
metadata:
  name: packetboat-pods
  labels: { app.kubernetes.io/name: packetboat }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: packetboat }
  ports:
    - { name: stomp, port: 61613, targetPort: stomp }
    - { name: http, port: 9613, targetPort: http }

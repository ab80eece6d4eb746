# The Service for producers. It routes only to ready agents, and skips agents that are draining or have a full spool.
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
# The headless Service for Prometheus, `packetboat status` and collecting nodes. Each pod keeps its DNS name while it is
# not ready, so an agent with a full spool can still be monitored and collected from.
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

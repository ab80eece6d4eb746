# The namespace refuses pods that ask for any privilege.
apiVersion: v1
kind: Namespace
metadata:
  name: packetboat
  labels:
    pod-security.kubernetes.io/enforce: restricted
    pod-security.kubernetes.io/warn: restricted
---
# An agent never calls the API of Kubernetes. So its account has no role, and its pod gets no token.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: packetboat
automountServiceAccountToken: false
---
# A label on a namespace lets its pods in. This needs a network plugin that enforces policies.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: packetboat
spec:
  podSelector:
    matchLabels: { app.kubernetes.io/name: packetboat }
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: { app.kubernetes.io/name: packetboat }
    - from:
        - namespaceSelector:
            matchLabels: { packetboat/send: "true" }
      ports:
        - { port: 61613, protocol: TCP }
        - { port: 2003, protocol: TCP }
        - { port: 2003, protocol: UDP }
    - from:
        - namespaceSelector:
            matchLabels: { packetboat/watch: "true" }
      ports:
        - { port: 9613, protocol: TCP }

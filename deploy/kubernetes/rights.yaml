# The namespace enforces the `restricted` Pod Security Standard, which rejects pods that request privileges.
apiVersion: v1
kind: Namespace
metadata:
  name: packetboat
  labels:
    pod-security.kubernetes.io/enforce: restricted
    pod-security.kubernetes.io/warn: restricted
---
# Agents never call the Kubernetes API, so the service account has no role and no token is mounted.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: packetboat
automountServiceAccountToken: false
---
# Allows ingress from labelled namespaces. Requires a network plugin that enforces network policies.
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

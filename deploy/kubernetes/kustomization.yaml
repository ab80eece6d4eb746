# Runs two agents that accept metrics from the pods in a cluster. See docs/reference/platforms.md for usage.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: packetboat
resources:
  - rights.yaml
  - services.yaml
  - agents.yaml
images:
  - name: localhost/packetboat
    newName: registry.example.net/packetboat # CHANGE THIS
    newTag: 0.8.0
# The ConfigMap name ends in a content hash, so a topology change triggers a rolling restart.
configMapGenerator:
  - name: packetboat-topology
    files: [topology.yaml]

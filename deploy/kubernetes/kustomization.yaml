# Two agents for the pods of one cluster. docs/rollout.md tells how to use them.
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
    newTag: 0.2.0
# The name of the ConfigMap ends in a hash of the file. So a changed topology restarts the pods, one after the other.
configMapGenerator:
  - name: packetboat-topology
    files: [topology.yaml]

---
galaxy_info:
  role_name: packetboat
  namespace: packetboat
  author: Packetboat maintainers
  description: Installs Packetboat, applies a topology, and runs the nodes of each host
  license: Apache-2.0
  min_ansible_version: "2.14"
  platforms:
    - name: Debian
      versions: [bookworm, trixie]

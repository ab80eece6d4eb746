---
galaxy_info:
  role_name: packetboat
  namespace: packetboat
  author: Packetboat maintainers
  description: Install Packetboat, apply a topology and run each host's nodes
  license: Apache-2.0
  min_ansible_version: "2.14"
  platforms:
    - name: Debian
      versions: [bookworm, trixie]

---
# Installs or upgrades Packetboat on the hosts in the `packetboat` group, and applies the topology.
# See docs/reference/platforms.md for usage.
- name: Roll out Packetboat
  hosts: packetboat
  become: true
  # Update one canary host first. If it fails, the other hosts are left unchanged.
  serial: [1, 25%]
  max_fail_percentage: 0
  roles:
    - packetboat

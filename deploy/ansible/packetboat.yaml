---
# Installs or upgrades Packetboat on the hosts of the group `packetboat`, and applies the topology.
# docs/rollout.md tells how to use it.
- name: Roll out Packetboat
  hosts: packetboat
  become: true
  # One host goes first. If it fails, the others stay as they are.
  serial: [1, 25%]
  max_fail_percentage: 0
  roles:
    - packetboat

---
argument_specs:
  main:
    short_description: Installs Packetboat, applies a topology, and runs the nodes of each host
    options:
      packetboat_package:
        description: The Debian package, as a file on the machine that runs Ansible.
        type: path
        required: true
      packetboat_topology:
        description: The topology of the whole mesh, as a file on the machine that runs Ansible.
        type: path
        required: true
      packetboat_agents:
        description: The agents that run on this host. The role stops all others, and keeps their spools.
        type: list
        elements: str
      packetboat_consumers:
        description: The consumers that run on this host. The role stops all others.
        type: list
        elements: str
      packetboat_secrets:
        description: Passcodes, keys and certificates. Each key is the name of a file in /etc/packetboat, and the value is its content.
        type: dict
      packetboat_allow_loss:
        description: Apply a change even if it may leave metrics behind, or drop them.
        type: bool

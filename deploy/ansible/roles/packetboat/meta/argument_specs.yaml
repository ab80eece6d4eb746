---
argument_specs:
  main:
    short_description: Install Packetboat, apply a topology and run each host's nodes
    options:
      packetboat_package:
        description: Path to the Debian or RPM package on the Ansible control machine.
        type: path
        required: true
      packetboat_bundles:
        description: >-
          Paths to the bundles of this host's nodes on the Ansible control machine. They replace packetboat_topology,
          packetboat_agents, packetboat_consumers and packetboat_secrets.
        type: list
        elements: path
      packetboat_topology:
        description: Path to the mesh's topology file on the Ansible control machine. Required without bundles.
        type: path
      packetboat_agents:
        description: The agents to run on this host. The role stops all other agents, but keeps their spools.
        type: list
        elements: str
      packetboat_consumers:
        description: The consumers to run on this host. The role stops all other consumers.
        type: list
        elements: str
      packetboat_secrets:
        description: Passcodes, keys and certificates, as a map from file names in /etc/packetboat to their content.
        type: dict
      packetboat_allow_loss:
        description: Apply a change even if it may orphan or drop metrics.
        type: bool
      packetboat_ignore_connection_errors:
        description: Install the bundles even if a next hop rejects the connection test.
        type: bool

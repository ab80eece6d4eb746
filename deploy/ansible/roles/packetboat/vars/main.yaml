---
packetboat_file: /etc/packetboat/topology.yaml
# This file exists while the role changes the host. If a run breaks off, the next one finds it and restarts the nodes.
packetboat_unfinished: /run/packetboat-rollout
packetboat_units: >-
  {{ packetboat_agents | map('regex_replace', '^(.+)$', 'packetboat@\1.service') | list
     + packetboat_consumers | map('regex_replace', '^(.+)$', 'packetboat-consumer@\1.service') | list }}

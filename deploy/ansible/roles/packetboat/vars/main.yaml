---
packetboat_file: /etc/packetboat/topology.yaml
# This file exists during a rollout. If a run is interrupted, the next run finds the file and restarts the nodes.
packetboat_unfinished: /run/packetboat-rollout
packetboat_units: >-
  {{ packetboat_agents | map('regex_replace', '^(.+)$', 'packetboat@\1.service') | list
     + packetboat_consumers | map('regex_replace', '^(.+)$', 'packetboat-consumer@\1.service') | list }}

---
# meta/argument_specs.yaml explains the variables.
packetboat_agents: []
packetboat_consumers: []
packetboat_secrets: {}
packetboat_allow_loss: false

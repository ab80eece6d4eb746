---
# meta/argument_specs.yaml explains the variables.
packetboat_bundles: []
packetboat_agents: []
packetboat_consumers: []
packetboat_secrets: {}
packetboat_allow_loss: false
packetboat_ignore_connection_errors: false

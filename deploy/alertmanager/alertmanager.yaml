# Alertmanager configuration for Packetboat: one fault sends one notification. It needs Alertmanager 0.22 or later.
#
# Add your integrations to the receivers. To merge this file into an existing configuration, copy the entry under
# `route.routes`, the inhibit rules and the Packetboat receivers. They match only Packetboat alerts.
route:
  receiver: default
  routes:
    - matchers: ['alertname =~ "Packetboat.+"']
      receiver: packetboat-ticket
      group_by: [mesh, alertname, at_fault]
      # This is enough for a cause to fire after its consequence, and for all nodes to report a shared fault.
      group_wait: 90s
      group_interval: 5m
      repeat_interval: 24h
      routes:
        - matchers: ['alertname = "PacketboatWatchdog"']
          receiver: packetboat-watchdog
          group_wait: 0s
          group_interval: 1m
          repeat_interval: 50s
        - matchers: ['severity = "critical"']
          receiver: packetboat-page
          repeat_interval: 4h
          routes:
            # Nothing inhibits these alerts, so they need not wait for a cause.
            - matchers: ['alertname =~ "Packetboat(DatabaseUnreached|DataLate|LosesMetrics|CarbonDropping|SpoolEstimatedFull)"']
              group_wait: 30s
        # Lag is normal while a backlog drains after an outage. A slow database raises all three alerts.
        - matchers: ['alertname =~ "Packetboat(SiteBehind|ArrivesLate|NextHopSlow)"']
          group_by: [mesh]
          group_wait: 30m

# In an outage, the alert that fires first inhibits the later ones. Alerts about lost data are never inhibited.
inhibit_rules:
  - source_matchers: ['alertname =~ "Packetboat(DatabaseUnreached|DataLate)"']
    target_matchers: ['alertname =~ "Packetboat(Down|LinkDown|LinkStalled)"']
    equal: [mesh, at_fault]
  - source_matchers: ['alertname = "PacketboatDown"']
    target_matchers: ['alertname =~ "Packetboat(LinkDown|LinkStalled|InputSilent)"']
    equal: [mesh, at_fault]
  - source_matchers: ['alertname =~ "Packetboat(DataLate|Down|LinkDown|LinkStalled)"']
    target_matchers: ['alertname = "PacketboatAgentSilent"']
    equal: [mesh, node]
  - source_matchers: ['alertname = "PacketboatClockWrong"']
    target_matchers: ['alertname = "PacketboatAgentTellsProblem"', 'subject = "clock"']
    equal: [mesh, node]
  - source_matchers: ['alertname = "PacketboatBatchesSetAside"']
    target_matchers: ['alertname = "PacketboatSiteBehind"']
    equal: [mesh, node]
  - source_matchers: ['alertname = "PacketboatSpoolFullIn4Hours"']
    target_matchers: ['alertname = "PacketboatSpoolFullIn12Hours"']
    equal: [mesh, node]

receivers:
  - name: default
  # Critical alerts, which should wake someone.
  - name: packetboat-page
  # Warnings, which can wait for working hours.
  - name: packetboat-ticket
  # Once per minute, for a service on another host that pages when these notifications stop.
  - name: packetboat-watchdog

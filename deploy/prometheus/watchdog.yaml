# A heartbeat for the monitoring itself. Load this file only together with the route for it in ../alertmanager/alertmanager.yaml.
groups:
  - name: packetboat-watchdog
    rules:
      - alert: PacketboatWatchdog
        expr: vector(1)
        labels: { severity: none }
        annotations:
          summary: This alert always fires. If its notifications stop, Prometheus or Alertmanager has failed.

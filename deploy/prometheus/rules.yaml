# Prometheus rules for Packetboat. docs/runbook.md has a section for each alert.
#
# `last_over_time(x[5m])` bridges a failed scrape, so that it neither fires nor resolves an alert. Links,
# neighbours and polls may leave the topology. Their series are bridged only while `up` is 0, so that their alerts end at once.
#
# The links to Grafana begin with https://grafana.example.net: replace it by the address of yours.
groups:
  # For graphs over weeks, and for reports.
  - name: packetboat-records
    rules:
      - record: job_instance_input:packetboat_accepted_metrics:rate5m
        expr: sum by (job, instance, input) (rate(packetboat_accepted_metrics_total[5m]))
      - record: job_instance_to:packetboat_backlog_metrics:max
        expr: max by (job, instance, to) (packetboat_backlog_metrics)

  - name: packetboat-alerts
    rules:
      # The alerts need these two records. The last line of an alert's `expr` takes the labels `mesh`, `node` and `region`
      # from them. Its `topk` leaves one name if a node was renamed while Prometheus was stopped.
      #
      # The name of each target, and when it was last known. The first of these counts:
      #   1. the name that the node tells. Prometheus calls it `exported_node` if the target has a label `node`
      #   2. the name that `packetboat topology targets` gave the target
      #   3. the address of a node that is too old to tell its name
      #   4. the last name of a node that does not answer, for as long as it is a target
      - record: job_instance:packetboat_node:timestamp
        expr: >-
          max by (job, instance, mesh, node, region) (
            label_replace(timestamp(packetboat_node_info), "node", "$1", "exported_node", "(.+)")
            or on (job, instance) label_replace(timestamp(up{packetboat_node!=""}), "node", "$1", "packetboat_node", "(.+)")
            or on (job, instance) label_replace(timestamp(packetboat_build_info), "node", "$1", "instance", "(.+)")
            or on (job, instance) (
              topk by (job, instance) (1, last_over_time(job_instance:packetboat_node:timestamp[1d]))
              and on (job, instance) last_over_time(up[5m])
            )
          )
      - record: job_instance:packetboat_node:info
        expr: group without () (topk by (job, instance) (1, job_instance:packetboat_node:timestamp))

      # The topology of each node, also of those that only their next hop knows.
      - record: mesh_node_topology:packetboat_topology:info
        expr: >-
          group by (mesh, node, topology) (
            last_over_time(packetboat_topology_info[2m]) * on (job, instance) group_left (mesh, node) job_instance:packetboat_node:info
            or on (mesh, node)
            last_over_time(packetboat_node_version_info{topology!=""}[2m]) * on (job, instance) group_left (mesh) job_instance:packetboat_node:info
          )

      - record: job_instance:packetboat_clock:ahead_seconds
        expr: packetboat_clock_timestamp_seconds - timestamp(packetboat_clock_timestamp_seconds)

      # Up to when a database has all metrics of an origin: the earliest time of all nodes that write them there. It is absent
      # until each of these knows its time, and stands still while one does not answer.
      - record: mesh_origin_database:packetboat_complete_until:timestamp
        expr: >-
          (min by (mesh, origin, database) (packetboat_complete_until_timestamp_seconds) > 0)
          and count by (mesh, origin, database) (packetboat_complete_writers) >= max by (mesh, origin, database) (packetboat_complete_writers)
          or last_over_time(mesh_origin_database:packetboat_complete_until:timestamp[1h])
          and on (mesh, origin, database) last_over_time(packetboat_complete_writers[1h])

      # No link to a database works or is paused, at any node that writes there.
      - alert: PacketboatDatabaseUnreached
        expr: >-
          group without (to) (
            packetboat_link_database_info or last_over_time(packetboat_link_database_info[1d]) and on (job, instance) up == 0
          )
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
          unless on (mesh, database) (
            packetboat_link_database_info and on (job, instance, to) (packetboat_link_up == 1 or packetboat_link_paused == 1)
          )
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: No metric reaches the database.
          description: >-
            Neither {{ $labels.node }} nor any other node writes to {{ $labels.database }}.
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboatdatabaseunreached
          dashboard_url: https://grafana.example.net/d/packetboat-node?viewPanel=11&var-instance={{ $labels.instance }}

      # Metrics are lost, or will be soon.
      - alert: PacketboatLosesMetrics
        expr: >-
          (sum by (job, instance, to, reason) (increase(packetboat_dropped_metrics_total{reason!="discarded"}[5m])) > 0)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        labels: { severity: critical }
        annotations:
          summary: Packetboat loses metrics.
          description: >-
            {{ $labels.node }} lost {{ $value | humanize }} metrics in 5 minutes. Reason: {{ $labels.reason }}.
            {{ with $labels.to }}Link: {{ . }}.{{ end }}
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboatlosesmetrics
          dashboard_url: https://grafana.example.net/d/packetboat-node?viewPanel=14&var-instance={{ $labels.instance }}

      - alert: PacketboatSpoolFullIn4Hours
        expr: >-
          (last_over_time(packetboat_spool_full_seconds[5m]) < 4 * 3600)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: A spool is full, or will be within 4 hours.
          description: The spool of {{ $labels.node }} will be full in {{ $value | humanizeDuration }}.
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboatspoolfullin4hours
          dashboard_url: https://grafana.example.net/d/packetboat-node?viewPanel=13&var-instance={{ $labels.instance }}

      - alert: PacketboatSpoolFullIn12Hours
        expr: >-
          (last_over_time(packetboat_spool_full_seconds[5m]) < 12 * 3600)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: A spool will be full within 12 hours.
          description: The spool of {{ $labels.node }} will be full in {{ $value | humanizeDuration }}.
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboatspoolfullin12hours
          dashboard_url: https://grafana.example.net/d/packetboat-node?viewPanel=13&var-instance={{ $labels.instance }}

      - alert: PacketboatDiskNearlyFull
        expr: >-
          (
            last_over_time(packetboat_disk_room_bytes[5m])
            < last_over_time(packetboat_spool_limit_bytes[5m]) - last_over_time(packetboat_spool_disk_bytes[5m])
          )
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: The disk has less room than the spool may need.
          description: >-
            The disk of {{ $labels.node }} has room for {{ $value | humanize1024 }}B more. The spool cannot grow to its limit.
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboatdisknearlyfull
          dashboard_url: https://grafana.example.net/d/packetboat-node?viewPanel=13&var-instance={{ $labels.instance }}

      # Nodes that are gone.
      - alert: PacketboatDown
        expr: >-
          (up == 0)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 3m
        labels: { severity: critical }
        annotations:
          summary: An agent or a consumer does not answer.
          description: >-
            Prometheus cannot reach {{ $labels.node }} at {{ $labels.instance }}.
            If the process is gone, nobody takes its metrics.
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboatdown
          dashboard_url: https://grafana.example.net/d/packetboat-mesh?viewPanel=1

      - alert: PacketboatAgentSilent
        expr: >-
          time() - max by (mesh, node) (
            (
              packetboat_node_last_seen_timestamp_seconds
              or last_over_time(packetboat_node_last_seen_timestamp_seconds[3m]) and on (job, instance) up == 0
            )
            * on (job, instance) group_left (mesh) topk by (job, instance) (1, job_instance:packetboat_node:info)
          ) > 180
          unless on (mesh, node) (job_instance:packetboat_node:info and on (job, instance) last_over_time(packetboat_link_paused[5m]) == 1)
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: An agent has sent nothing to its next hop for minutes.
          description: The agent {{ $labels.node }} last sent something {{ $value | humanizeDuration }} ago.
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboatagentsilent
          dashboard_url: https://grafana.example.net/d/packetboat-mesh?viewPanel=3

      # An agent that Prometheus does not scrape tells its problems to its next hop.
      - alert: PacketboatAgentTellsProblem
        expr: >-
          max by (mesh, node, severity, subject) (
            (packetboat_node_problem or last_over_time(packetboat_node_problem[5m]) and on (job, instance) up == 0)
            * on (job, instance) group_left (mesh) topk by (job, instance) (1, job_instance:packetboat_node:info)
          )
          unless on (mesh, node) job_instance:packetboat_node:info
        for: 5m
        labels: { severity: "{{ $labels.severity }}" }
        annotations:
          summary: An agent that cannot be scraped has a problem.
          description: >-
            {{ $labels.node }} has a problem with its {{ $labels.subject }}. `packetboat status -t` has the details.
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboatagenttellsproblem
          dashboard_url: https://grafana.example.net/d/packetboat-mesh?viewPanel=3

      # Clocks. A node that Prometheus does not scrape is compared with its next hop, if the clock of that one is right.
      - alert: PacketboatClockWrong
        expr: >-
          (abs(last_over_time(job_instance:packetboat_clock:ahead_seconds[5m])) > 30)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
          or (
            max by (mesh, node) (
              (abs(last_over_time(packetboat_node_clock_ahead_seconds[5m])) > 120)
              * on (job, instance) group_left (mesh) topk by (job, instance) (1, job_instance:packetboat_node:info)
              and on (job, instance) abs(last_over_time(job_instance:packetboat_clock:ahead_seconds[5m])) <= 30
            )
            unless on (mesh, node) job_instance:packetboat_node:info
          )
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The clock of a host is wrong, and so are the times of its metrics.
          description: >-
            The clock of {{ $labels.node }} differs from that of Prometheus by {{ $value | humanizeDuration }}.
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboatclockwrong
          dashboard_url: https://grafana.example.net/d/packetboat-mesh?viewPanel=1

      # Metrics wait.
      - alert: PacketboatLinkDown
        expr: >-
          (
            (packetboat_link_up or last_over_time(packetboat_link_up[5m]) and on (job, instance) up == 0) == 0
            unless last_over_time(packetboat_link_stalled[5m]) == 1
            unless last_over_time(packetboat_link_paused[5m]) == 1
          )
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A link is down, or its next hop refuses everything.
          description: The link {{ $labels.to }} of {{ $labels.node }} does not work. Its metrics wait in the spool.
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboatlinkdown
          dashboard_url: https://grafana.example.net/d/packetboat-node?viewPanel=11&var-instance={{ $labels.instance }}

      - alert: PacketboatLinkStalled
        expr: >-
          ((packetboat_link_stalled or last_over_time(packetboat_link_stalled[5m]) and on (job, instance) up == 0) == 1)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A next hop confirms nothing, or only a few batches on each connection.
          description: >-
            On the link {{ $labels.to }} of {{ $labels.node }}, a broker has a memory or disk alarm, an agent or Graphite hangs, or
            the way swallows packets.
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboatlinkstalled
          dashboard_url: https://grafana.example.net/d/packetboat-node?viewPanel=11&var-instance={{ $labels.instance }}

      - alert: PacketboatEndpointDown
        expr: >-
          (
            (packetboat_link_endpoint_down or last_over_time(packetboat_link_endpoint_down[5m]) and on (job, instance) up == 0)
            and on (job, instance, to) last_over_time(packetboat_link_up[5m]) == 1
          )
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: One Graphite of a list is down.
          description: >-
            {{ $labels.node }} cannot write to {{ $labels.address }}. The other Graphites of the link {{ $labels.to }} get its share.
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboatendpointdown
          dashboard_url: https://grafana.example.net/d/packetboat-node?viewPanel=11&var-instance={{ $labels.instance }}

      - alert: PacketboatPauseForgotten
        expr: >-
          (
            last_over_time(packetboat_link_paused[5m]) == 1
            or last_over_time(packetboat_draining[5m]) == 1
          )
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 4h
        labels: { severity: warning }
        annotations:
          summary: A pause or a drain has lasted for four hours.
          description: >-
            {{ with $labels.to }}The link {{ . }} of {{ $labels.node }} is still paused.
            {{ else }}{{ $labels.node }} is still being drained.{{ end }}
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboatpauseforgotten
          dashboard_url: https://grafana.example.net/d/packetboat-node?viewPanel=11&var-instance={{ $labels.instance }}

      - alert: PacketboatNextHopSlow
        expr: >-
          (
            (
              last_over_time(packetboat_backlog_oldest_age_seconds[5m]) > 60
              and last_over_time(packetboat_drain_seconds[5m]) > 86400
              or last_over_time(packetboat_oldest_in_flight_seconds[5m]) > 10
              or last_over_time(packetboat_link_slow[5m]) == 1 unless last_over_time(packetboat_backlog_oldest_age_seconds[5m])
            )
            and max_over_time(packetboat_link_up[2m]) == 1
          )
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A next hop is too slow for its metrics.
          description: >-
            The link {{ $labels.to }} of {{ $labels.node }} works, but its next hop does not keep up.
            The oldest metric has waited for {{ $value | humanizeDuration }}.
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboatnexthopslow
          dashboard_url: https://grafana.example.net/d/packetboat-node?viewPanel=12&var-instance={{ $labels.instance }}

      # Prometheus 3 stores the bucket 60 as 60.0.
      - alert: PacketboatArrivesLate
        expr: >-
          (
            rate(packetboat_delivery_age_seconds_count[5m]) > 0
            unless ignoring (le) rate(packetboat_delivery_age_seconds_bucket{le=~"60|60.0"}[5m]) > 0
          )
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Only old metrics arrive, so graphs lag behind.
          description: Every batch on the link {{ $labels.to }} of {{ $labels.node }} is older than a minute.
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboatarriveslate
          dashboard_url: https://grafana.example.net/d/packetboat-node?viewPanel=22&var-instance={{ $labels.instance }}

      - alert: PacketboatOrphanedBacklog
        expr: >-
          (last_over_time(packetboat_orphaned_metrics[5m]) > 0)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Metrics wait for a link that the topology no longer has.
          description: At {{ $labels.node }}, {{ $value | humanize }} metrics wait for {{ $labels.to }}, which is gone.
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboatorphanedbacklog
          dashboard_url: https://grafana.example.net/d/packetboat-node?viewPanel=33&var-instance={{ $labels.instance }}

      - alert: PacketboatBatchesSetAside
        expr: >-
          (last_over_time(packetboat_set_aside_metrics[5m]) > 0)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: A next hop refuses some batches.
          description: The next hop {{ $labels.to }} of {{ $labels.node }} refused {{ $value | humanize }} metrics.
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboatbatchessetaside
          dashboard_url: https://grafana.example.net/d/packetboat-node?viewPanel=33&var-instance={{ $labels.instance }}

      # Producers.
      # An input counts once metrics came in three different stretches of three minutes, so a test or two with `emit` do not.
      - alert: PacketboatInputSilent
        expr: >-
          (
            increase(packetboat_accepted_metrics_total{input!~"queue|node|collect|munin|prometheus|self|link"}[10m]) == 0
            and count_over_time((increase(packetboat_accepted_metrics_total[3m]) > 0)[1h:3m]) >= 3
            unless on (job, instance) max_over_time(packetboat_draining[10m]) == 1
          )
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Producers have stopped sending.
          description: Nothing has come to {{ $labels.node }} over {{ $labels.input }} for 10 minutes.
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboatinputsilent
          dashboard_url: https://grafana.example.net/d/packetboat-node?viewPanel=9&var-instance={{ $labels.instance }}

      - alert: PacketboatProducerStopped
        expr: >-
          (
            (packetboat_client_stopped_seconds or last_over_time(packetboat_client_stopped_seconds[5m]) and on (job, instance) up == 0)
            < 3600
          )
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 6m
        labels: { severity: warning }
        annotations:
          summary: A host that sent regularly has stopped.
          description: >-
            {{ $labels.client }} has sent nothing to {{ $labels.node }} for {{ $value | humanizeDuration }}.
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboatproducerstopped
          dashboard_url: https://grafana.example.net/d/packetboat-node?viewPanel=9&var-instance={{ $labels.instance }}

      - alert: PacketboatTimestampsOff
        expr: >-
          (abs(last_over_time(packetboat_client_timestamps_ahead_seconds[2m])) > 0)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A producer gives its metrics wrong times.
          description: >-
            The timestamps of {{ $labels.client }} differ from the clock of {{ $labels.node }} by {{ $value | humanizeDuration }}.
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboattimestampsoff
          dashboard_url: https://grafana.example.net/d/packetboat-node?viewPanel=9&var-instance={{ $labels.instance }}

      - alert: PacketboatNewSeriesFlood
        expr: >-
          (max by (job, instance, client, growing) (last_over_time(packetboat_client_new_series[2m])) >= 10000)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        labels: { severity: warning }
        annotations:
          summary: A producer sends very many new names.
          description: >-
            {{ $labels.client }} has sent {{ $value | humanize }} new series to {{ $labels.node }} in the last minutes.
            {{ with $labels.growing }}Most begin with {{ . }}{{ end }}
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboatnewseriesflood
          dashboard_url: https://grafana.example.net/d/packetboat-node?viewPanel=9&var-instance={{ $labels.instance }}

      - alert: PacketboatLinesRefused
        expr: >-
          (sum by (job, instance, input, reason) (increase(packetboat_rejected_metrics_total{reason!="nan"}[5m])) > 0)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A producer sends lines that are no metrics, or that the database cannot store.
          description: >-
            {{ $labels.node }} refused {{ $value | humanize }} lines in 5 minutes.
            Input: {{ $labels.input }}. Reason: {{ $labels.reason }}.
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboatlinesrefused
          dashboard_url: https://grafana.example.net/d/packetboat-node?viewPanel=31&var-instance={{ $labels.instance }}

      - alert: PacketboatLoginsRefused
        expr: >-
          (
            increase(packetboat_refused_logins_total[5m]) > 0
            unless max_over_time(packetboat_locked_out_users[5m]) > 0
          )
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A client keeps trying a wrong login or passcode.
          description: "{{ $labels.node }} refused {{ $value | humanize }} logins in 5 minutes."
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboatloginsrefused
          dashboard_url: https://grafana.example.net/d/packetboat-node?viewPanel=32&var-instance={{ $labels.instance }}

      - alert: PacketboatUserLockedOut
        expr: >-
          (last_over_time(packetboat_locked_out_users[5m]) > 0)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: An agent cannot use the passcode_hash_file of a user.
          description: >-
            {{ $value }} users cannot log in at {{ $labels.node }}, whatever their passcode is.
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboatuserlockedout
          dashboard_url: https://grafana.example.net/d/packetboat-node?viewPanel=32&var-instance={{ $labels.instance }}

      - alert: PacketboatPollFails
        expr: >-
          ((packetboat_poll_up or last_over_time(packetboat_poll_up[5m]) and on (job, instance) up == 0) == 0)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A munin-node or an exporter does not tell its metrics.
          description: "{{ $labels.node }} asks {{ $labels.target }} in vain."
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboatpollfails
          dashboard_url: https://grafana.example.net/d/packetboat-node?viewPanel=36&var-instance={{ $labels.instance }}

      # Files.
      - alert: PacketboatCertificateExpires
        expr: >-
          (last_over_time(packetboat_certificate_expiry_seconds[5m]) < 14 * 86400)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: A TLS certificate expires within two weeks.
          description: "{{ $labels.file }} of {{ $labels.node }} expires in {{ $value | humanizeDuration }}."
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboatcertificateexpires
          dashboard_url: https://grafana.example.net/d/packetboat-node?viewPanel=44&var-instance={{ $labels.instance }}

      - alert: PacketboatNextHopCertificateExpires
        expr: >-
          (last_over_time(packetboat_next_hop_certificate_expiry_seconds[5m]) < 14 * 86400)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The TLS certificate of a next hop expires within two weeks.
          description: >-
            The certificate that {{ $labels.address }} presents to {{ $labels.node }} expires in {{ $value | humanizeDuration }}.
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboatnexthopcertificateexpires
          dashboard_url: https://grafana.example.net/d/packetboat-node?viewPanel=44&var-instance={{ $labels.instance }}

      - alert: PacketboatCertificateStale
        expr: >-
          (last_over_time(packetboat_certificate_stale[5m]) == 1)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A new TLS certificate cannot be used.
          description: "{{ $labels.file }} of {{ $labels.node }} has changed, and the old certificate is still in use."
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboatcertificatestale
          dashboard_url: https://grafana.example.net/d/packetboat-node?viewPanel=44&var-instance={{ $labels.instance }}

      - alert: PacketboatTopologyStale
        expr: >-
          (last_over_time(packetboat_topology_stale[5m]) == 1)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A changed topology is not fully in use.
          description: "{{ $labels.node }} still uses parts of the old topology. The new one has a fault, or needs a reload or a restart."
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboattopologystale
          dashboard_url: https://grafana.example.net/d/packetboat-node?viewPanel=45&var-instance={{ $labels.instance }}

      # The topology of more than half of the nodes is the usual one. Without one, the alert names all nodes.
      - alert: PacketboatTopologiesDiffer
        expr: >-
          mesh_node_topology:packetboat_topology:info
          and on (mesh) count by (mesh) (group by (mesh, topology) (mesh_node_topology:packetboat_topology:info)) > 1
          unless on (mesh, topology) (
            count by (mesh, topology) (mesh_node_topology:packetboat_topology:info)
            > on (mesh) group_left count by (mesh) (mesh_node_topology:packetboat_topology:info) / 2
          )
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Not all nodes of a mesh run the same topology.
          description: >-
            {{ $labels.node }} runs another topology than other nodes of its mesh.
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboattopologiesdiffer
          dashboard_url: https://grafana.example.net/d/packetboat-mesh?viewPanel=1

      # The sites whose watermark is not current. A node that is down keeps its last state for two minutes, so that a restart
      # resolves no alert. Nodes of 0.2.0 do not rate their watermarks, so the last part does that.
      # A site is left out if it is blocked at a paused link, or at an unknown link of a node with a pause and no failing link.
      - record: mesh_origin_database:packetboat_late_site:info
        expr: >-
          label_replace(
            group by (mesh, origin, database, state, blocked_at, blocked_link) (
              packetboat_site_state{state=~"stalled|behind|unverified"}
              or last_over_time(packetboat_site_state{state=~"stalled|behind|unverified"}[2m]) and on (job, instance) up == 0
                and topk by (job, instance, origin, database) (1, max_over_time(timestamp(packetboat_site_state)[2m:10s]))
              or label_replace(label_replace(
                changes(packetboat_complete_until_timestamp_seconds[3m]) == 0
                and packetboat_complete_until_timestamp_seconds offset 3m
                and packetboat_complete_until_timestamp_seconds < time() - 180
                unless on (job, instance) packetboat_site_state,
              "state", "stalled", "", ""), "blocked_at", "$1", "origin", "(.+)")
            ),
          "node", "$1", "origin", "(.+)")
          unless on (mesh, blocked_at, blocked_link) label_replace(label_replace(
            (packetboat_link_paused == 1) * on (job, instance) group_left (mesh, node) topk by (job, instance) (1, job_instance:packetboat_node:info),
          "blocked_at", "$1", "node", "(.+)"), "blocked_link", "$1", "to", "([^:]+).*")
          unless on (mesh, blocked_at, blocked_link) (
            label_replace(job_instance:packetboat_node:info, "blocked_at", "$1", "node", "(.+)")
            and on (job, instance) packetboat_link_paused == 1
            unless on (job, instance) (packetboat_link_up == 0 and packetboat_link_paused == 0)
          )

      # The nodes have already waited for 150 s, so this alert has no `for`. Only a shared cause suppresses it: a database that
      # nobody reaches, or another node on the path that is down.
      - alert: PacketboatDataLate
        expr: >-
          group by (mesh, node, origin, database) (
            mesh_origin_database:packetboat_late_site:info{state="stalled"}
            unless on (mesh, database) ALERTS{alertname="PacketboatDatabaseUnreached", alertstate="firing"}
            unless (
              mesh_origin_database:packetboat_late_site:info
              and on (mesh, blocked_at) label_replace(ALERTS{alertname="PacketboatDown"}, "blocked_at", "$1", "node", "(.+)")
              unless on (mesh, node) ALERTS{alertname="PacketboatDown"}
            )
          )
        labels: { severity: critical }
        annotations:
          summary: A site's watermark has stalled.
          description: >-
            The watermark of {{ $labels.node }} in {{ $labels.database }} has stopped advancing, so recent metrics may be missing.
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboatdatalate
          dashboard_url: https://grafana.example.net/d/packetboat-mesh?viewPanel=29

      - alert: PacketboatSiteBehind
        expr: >-
          min by (mesh, origin, database) (last_over_time(packetboat_site_catch_up_seconds[2m]) > 0)
          * on (mesh, origin, database) group_right group by (mesh, node, origin, database) (
            mesh_origin_database:packetboat_late_site:info{state!="stalled"}
          )
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: A site is catching up, or has no watermark.
          description: >-
            {{ $labels.database }} may lack recent metrics of {{ $labels.node }}.
            {{ if lt $value 1e9 }}ETA: {{ $value | humanizeDuration }}.{{ else }}There is no ETA.{{ end }}
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboatsitebehind
          dashboard_url: https://grafana.example.net/d/packetboat-mesh?viewPanel=29

      - alert: PacketboatDataUnverified
        expr: >-
          time() - max by (mesh, node, reason) (
            label_replace(last_over_time(packetboat_unverified_timestamp_seconds[5m]), "node", "$1", "origin", "(.+)")
          ) < 3600
        labels: { severity: warning }
        annotations:
          summary: Metrics from a past time range may be missing.
          description: >-
            Some metrics from {{ $labels.node }} cannot be accounted for. Reason: {{ $labels.reason }}.
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboatdataunverified
          dashboard_url: https://grafana.example.net/d/packetboat-mesh?viewPanel=29

      # An example of an alert that waits for late data. It watches the targets of a distant Prometheus that has the external
      # label `packetboat_origin` with the name of its agent. It compares their last answer with the complete time and not
      # with the present, so a site that is cut off raises nothing here.
      - alert: PacketboatDistantTargetSilent
        expr: >-
          label_replace(min by (origin) (mesh_origin_database:packetboat_complete_until:timestamp), "node", "$1", "origin", "(.+)")
          - on (node) group_right
          label_replace(max_over_time((timestamp(up{packetboat_origin!=""}) and up{packetboat_origin!=""} == 1)[1d:1m]),
          "node", "$1", "packetboat_origin", "(.+)")
          > 5 * 60
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A distant target does not answer, although the data of its site is complete.
          description: >-
            {{ $labels.node }} has got no answer of {{ $labels.instance }} for {{ $value | humanizeDuration }}.
          runbook_url: https://github.com/packetboat/packetboat/blob/main/docs/runbook.md#packetboatdistanttargetsilent
          dashboard_url: https://grafana.example.net/d/packetboat-mesh?viewPanel=29

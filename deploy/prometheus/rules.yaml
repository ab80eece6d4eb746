# Prometheus rules for Packetboat. docs/runbook.md has a section for each alert.
#
# An alert is critical if data is being lost, is not arriving, or soon will be lost. Its label `at_fault` names the component
# to repair. ../alertmanager/alertmanager.yaml uses that label to send one notification per fault.
#
# To set your own runbook and Grafana URLs, record `packetboat:runbook:info` and `packetboat:grafana:info` with a `url` label
# in a separate rule file. docs/reference/status.md has an example. Without the latter, alerts have no dashboard link.
#
# `last_over_time(x[5m])` bridges a failed scrape, so that it neither fires nor resolves an alert. Links, peers and poll targets
# can be removed from the topology. Their series are bridged only while `up` is 0, so that their alerts resolve immediately.
# Alerts about a lasting state use `packetboat:last_known`, so that they do not resolve when their node is cut off.
groups:
  # For graphs over weeks, and for reports.
  - name: packetboat-records
    rules:
      - record: job_instance_input:packetboat_accepted_metrics:rate5m
        expr: sum by (job, instance, input) (rate(packetboat_accepted_metrics_total[5m]))

  - name: packetboat-alerts
    rules:
      # The alerts join with these two series to get the labels `mesh`, `node` and `region`. The `topk` in each join picks
      # one name if a node was renamed while Prometheus was stopped.
      #
      # The node name of each target, and when it was last seen. The sources, in order of precedence:
      #   1. the name that the node reports. Prometheus renames it to `exported_node` if the target has a `node` label
      #   2. the name from `packetboat topology targets`
      #   3. the last known name of a node that is down, for as long as it remains a target
      - record: job_instance:packetboat_node:timestamp
        expr: >-
          max by (job, instance, mesh, node, region) (
            label_replace(timestamp(packetboat_node_info), "node", "$1", "exported_node", "(.+)")
            or on (job, instance) label_replace(timestamp(up{packetboat_node!=""}), "node", "$1", "packetboat_node", "(.+)")
            or on (job, instance) (
              topk by (job, instance) (1, last_over_time(job_instance:packetboat_node:timestamp[1d]))
              and on (job, instance) last_over_time(up[5m])
            )
          )
      - record: job_instance:packetboat_node:info
        expr: group without () (topk by (job, instance) (1, job_instance:packetboat_node:timestamp))

      # Gauges that keep their last value for as long as their node cannot be scraped. The label `metric` has their name.
      - record: packetboat:last_known
        expr: >-
          label_replace(
            {__name__=~"packetboat_(acks_refused|certificate_(expiry_seconds|stale)|disk_room_bytes|draining|known_series_full|link_(copy_info|endpoint_down|paused)|locked_out_users|next_hop_certificate_expiry_seconds|orphaned_metrics|poll_up|set_aside_metrics|spool_(capacity_low|capacity_seconds|disk_bytes|full_seconds|limit_bytes)|topology_stale)"},
          "metric", "$1", "__name__", "packetboat_(.+)")
          or packetboat:last_known and on (job, instance) up == 0

      # The links that only keep a best-effort copy. Their failures are warnings, and say nothing about their site.
      - record: job_instance_to:packetboat_copy:info
        expr: group by (job, instance, to, database) (packetboat:last_known{metric="link_copy_info"})

      # The topology of each node, including nodes that are only known from health reports.
      - record: mesh_node_topology:packetboat_topology:info
        expr: >-
          group by (mesh, node, topology) (
            last_over_time(packetboat_topology_info[2m]) * on (job, instance) group_left (mesh, node) job_instance:packetboat_node:info
            or on (mesh, node)
            last_over_time(packetboat_node_version_info{topology!=""}[2m]) * on (job, instance) group_left (mesh) job_instance:packetboat_node:info
          )

      - record: job_instance:packetboat_clock:ahead_seconds
        expr: packetboat_clock_timestamp_seconds - timestamp(packetboat_clock_timestamp_seconds)

      # The watermark per origin and database: the minimum across all nodes that write there. It is absent until each of
      # these nodes has a watermark, and keeps its last value while one of them is down. If one node is sufficient, as with
      # competing consumers, the latest watermark applies.
      - record: mesh_origin_database:packetboat_complete_until:timestamp
        expr: >-
          (max by (mesh, origin, database) (packetboat_complete_until_timestamp_seconds) > 0)
          and max by (mesh, origin, database) (packetboat_complete_writers_needed) == 1
          or (min by (mesh, origin, database) (packetboat_complete_until_timestamp_seconds) > 0)
          and count by (mesh, origin, database) (packetboat_complete_writers) >= max by (mesh, origin, database) (packetboat_complete_writers)
          or last_over_time(mesh_origin_database:packetboat_complete_until:timestamp[1h])
          and on (mesh, origin, database) last_over_time(packetboat_complete_writers[1h])

      # The following series separate causes from consequences. Their order matters.
      #
      # A node that Prometheus does not scrape is compared with its next hop, if the next hop's clock is correct.
      - record: mesh_node:packetboat_wrong_clock:seconds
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

      # A node with a spool that can read from none of its brokers. Its links to the databases work, but have nothing to write.
      - record: job_instance:packetboat_starved_reader:info
        expr: >-
          1 + max by (job, instance) (
            (packetboat_link_up + packetboat_link_paused) and on (job, instance, to) packetboat_link_source_info
          ) == 1

      # A consumer whose link is not working reads no messages, so all sites look silent to it.
      - record: job_instance:packetboat_failing_consumer:info
        expr: >-
          group by (job, instance) (
            last_over_time(packetboat_link_up[5m]) == 0 and on (job, instance, to) last_over_time(packetboat_link_database_info[5m])
          )
          and on (job, instance) last_over_time(packetboat_node_info{kind="consumer"}[5m])
          or job_instance:packetboat_starved_reader:info

      # A consumer whose work a competing consumer can take over.
      - record: job_instance:packetboat_redundant_consumer:info
        expr: >-
          group by (job, instance) (
            packetboat_complete_writers > 1 and packetboat_complete_writers_needed == 1
            or last_over_time(job_instance:packetboat_redundant_consumer:info[1h]) and on (job, instance) up == 0
          )

      # The nodes that write to each database. The value is 1 if the node's link works or is paused, and it can read its broker.
      - record: job_instance_database:packetboat_writer:up
        expr: >-
          max without (to) (
            packetboat_link_database_info and on (job, instance, to) (packetboat_link_up == 1 or packetboat_link_paused == 1)
              unless on (job, instance) job_instance:packetboat_starved_reader:info
            or 0 * (packetboat_link_database_info or last_over_time(packetboat_link_database_info[1d]) and on (job, instance) up == 0)
          )
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
          unless on (job, instance, database) job_instance_to:packetboat_copy:info
      - record: mesh_database:packetboat_writer:up
        expr: max by (mesh, database) (job_instance_database:packetboat_writer:up)

      # The writers of a database that none of them has reached for two minutes. A `for` would restart whenever `at_fault` changes.
      # At fault is, in order of precedence:
      #   1. the next hop at which the writer's link fails, which for a consumer may be its broker
      #   2. the broker that a writer with a spool cannot read
      #   3. the database, if the writers name no next hop, as while they are connecting
      #   4. the writers, if all are down
      # A carbon that has been silent behind a relay for three minutes is a fault of its database too.
      - record: job_instance_database:packetboat_database_fault:info
        expr: >-
          group without () (
            job_instance_database:packetboat_writer:up * on (job, instance, database) group_left (at_fault) topk by (job, instance, database) (1,
              label_replace(last_over_time(packetboat_next_hop_failing[2m]) == 1, "at_fault", "$1", "next_hop", "(.+)")
              * on (job, instance, to) group_left (database) topk by (job, instance, to) (1, last_over_time(packetboat_link_database_info[2m]))
            )
            or on (job, instance, database) job_instance_database:packetboat_writer:up * on (job, instance) group_left (at_fault) topk by (job, instance) (1,
              label_replace(last_over_time(packetboat_next_hop_failing[2m]) == 1, "at_fault", "$1", "next_hop", "(.+)")
              and on (job, instance, to) last_over_time(packetboat_link_source_info[2m])
            )
            or on (mesh, database) label_replace(job_instance_database:packetboat_writer:up, "at_fault", "$1", "database", "(.+)")
              and on (job, instance) last_over_time(packetboat_link_up[2m]) == 0
            or on (mesh, database) label_replace(job_instance_database:packetboat_writer:up, "at_fault", "$1", "node", "(.+)")
          )
          and on (mesh, database) max_over_time(mesh_database:packetboat_writer:up[2m]) == 0
          and on (mesh, database) mesh_database:packetboat_writer:up offset 2m == 0
          or on (job, instance, database) label_replace(job_instance_database:packetboat_writer:up * 0 + 1, "at_fault", "$1", "database", "(.+)")
            and on (job, instance, database) packetboat_carbon_silent == 1

      # A database outage, from its first sign until the sites have had two minutes to reconnect.
      - record: mesh_database:packetboat_database_outage:info
        expr: >-
          group by (mesh, database) (
            mesh_database:packetboat_writer:up == 0 or last_over_time(job_instance_database:packetboat_database_fault:info[2m])
          )

      # The sites whose watermark is not current. A node that is down keeps its last state for two minutes, so that a restart
      # resolves no alert.
      # A site is left out if it is blocked at a paused link, or at an unknown link of a node with a pause and no failing link.
      # Among competing consumers, one that works overrules the others.
      - record: mesh_origin_database:packetboat_late_site:info
        expr: >-
          label_replace(
            group by (mesh, origin, database, state, blocked_at, blocked_link) (
              packetboat_site_state{state=~"stalled|behind|unverified"}
                unless on (job, instance) (job_instance:packetboat_failing_consumer:info and job_instance:packetboat_redundant_consumer:info)
                unless on (job, instance, database) job_instance_to:packetboat_copy:info
              or last_over_time(packetboat_site_state{state=~"stalled|behind|unverified"}[2m]) and on (job, instance) up == 0
                and topk by (job, instance, origin, database) (1, max_over_time(timestamp(packetboat_site_state)[2m:10s]))
                unless on (job, instance, database) job_instance_to:packetboat_copy:info
            ),
          "node", "$1", "origin", "(.+)")
          unless on (mesh, origin, database) (
            packetboat_site_state{state="current"} and on (job, instance) job_instance:packetboat_redundant_consumer:info
            unless on (job, instance) mesh_node:packetboat_wrong_clock:seconds
          )
          unless on (mesh, blocked_at, blocked_link) label_replace(label_replace(
            (packetboat_link_paused == 1) * on (job, instance) group_left (mesh, node) topk by (job, instance) (1, job_instance:packetboat_node:info),
          "blocked_at", "$1", "node", "(.+)"), "blocked_link", "$1", "to", "([^:]+).*")
          unless on (mesh, blocked_at, blocked_link) (
            label_replace(job_instance:packetboat_node:info, "blocked_at", "$1", "node", "(.+)")
            and on (job, instance) packetboat_link_paused == 1
            unless on (job, instance) (packetboat_link_up == 0 and packetboat_link_paused == 0)
          )

      # The estimates for an agent that cannot be heard, from the consumer with its latest report. A restart does not interrupt them.
      - record: mesh_node:packetboat_estimated_spool_full:seconds
        expr: >-
          max by (mesh, node) (label_replace(
            packetboat_estimated_spool_full_seconds
              or last_over_time(packetboat_estimated_spool_full_seconds[2m]) and on (job, instance) up == 0,
          "node", "$1", "origin", "(.+)"))
          unless on (mesh, node) (
            label_replace(packetboat_site_state{state="current"}, "node", "$1", "origin", "(.+)")
            unless on (mesh, node) mesh_origin_database:packetboat_late_site:info
          )
      # The backlog of each site, as on the dashboards: its own figure, or else the largest over its databases. Routes add up. Among the
      # competing consumers of a route, a measurement overrules an estimate.
      - record: mesh_node_source:packetboat_site_backlog:metrics
        expr: >-
          max by (mesh, node, source) (label_replace(
            topk by (mesh, origin) (1,
              packetboat_site_backlog_metrics{database=""}
              or on (mesh, origin) sum by (mesh, origin, database, source) (topk by (mesh, origin, database, route) (1,
                packetboat_site_backlog_metrics{source="measured"} or on (mesh, origin, database, route) packetboat_site_backlog_metrics
              ))
            ),
          "node", "$1", "origin", "(.+)"))
      # An agent that Prometheus can scrape needs no estimate for its spool alerts.
      - record: mesh_node:packetboat_unscraped_spool_full:seconds
        expr: >-
          mesh_node:packetboat_estimated_spool_full:seconds
          unless on (mesh, node) (job_instance:packetboat_node:info and on (job, instance) max_over_time(up[2m]) == 1)

      # A site whose own alert has begun to fire while a database outage made it unobservable. Its stall is the same fault.
      # An older alert may be about something else, or silenced.
      - record: mesh_node:packetboat_reported_site:info
        expr: >-
          group by (mesh, node) (label_replace(
            last_over_time(ALERTS{alertname=~"Packetboat(Down|LinkDown|LinkStalled)", alertstate="firing", severity="critical"}[2m]),
          "node", "$1", "at_fault", "(.+)"))
          and on (mesh, node) (
            mesh_node:packetboat_reported_site:info
            or label_replace(
              packetboat_site_state{state="behind"} and on (mesh, database) mesh_database:packetboat_database_outage:info,
            "node", "$1", "origin", "(.+)")
            and on (mesh, node) time() - ALERTS_FOR_STATE{alertname=~"Packetboat(Down|LinkDown|LinkStalled)"} < 7 * 60
          )
          unless on (mesh, node) ALERTS{alertname="PacketboatDataLate"}
          unless on (mesh, node) label_replace(packetboat_site_state{state="current"}, "node", "$1", "origin", "(.+)")

      # The stalled sites, except those explained by a database outage, an earlier alert, or another node on the path that is down.
      - record: mesh_origin_database:packetboat_stalled_site:info
        expr: >-
          mesh_origin_database:packetboat_late_site:info{state="stalled"}
          unless on (mesh, database) mesh_database:packetboat_database_outage:info
          unless on (mesh, node) mesh_node:packetboat_reported_site:info
          unless (
            mesh_origin_database:packetboat_late_site:info
            and on (mesh, blocked_at) label_replace(
              job_instance:packetboat_node:info and on (job, instance) up == 0
              or last_over_time(ALERTS{alertname="PacketboatDown", alertstate="firing"}[2m]),
            "blocked_at", "$1", "node", "(.+)")
            unless on (mesh, node, blocked_at) label_replace(job_instance:packetboat_node:info, "blocked_at", "$1", "node", "(.+)")
          )

      # A next hop that fails for several nodes while no site is current, or a broker that serves its readers but accepts
      # none of their acknowledgements. A broker with a resource alarm does both.
      - record: mesh:packetboat_shared_fault:info
        expr: >-
          group by (mesh, at_fault) (
            count by (mesh, at_fault) (
              label_replace(packetboat_next_hop_failing == 1, "at_fault", "$1", "next_hop", "(.+)")
              * on (job, instance) group_left (mesh) topk by (job, instance) (1, job_instance:packetboat_node:info)
              unless on (job, instance, to) packetboat_link_database_info
            ) > 1
          )
          unless on (mesh) (
            packetboat_site_state{state="current"} unless on (job, instance, database) job_instance_to:packetboat_copy:info
          )
          or min by (mesh, at_fault) (
            label_replace(packetboat_next_hop_failing, "at_fault", "$1", "next_hop", "(.+)")
            * on (job, instance) group_left (mesh) topk by (job, instance) (1, job_instance:packetboat_node:info)
            and on (job, instance, to) packetboat_link_up == 1
            and on (job, instance, to) (packetboat_link_database_info or packetboat_link_source_info)
          ) == 1

      # At fault for a stalled site is, in order of precedence:
      #   1. whatever was at fault before a database outage made the site unobservable
      #   2. the next hop that fails for all sites. A trickle of metrics through it is no recovery
      #   3. the agent that blocks the site, if that agent is late too
      #   4. the site
      - record: mesh_origin_database:packetboat_site_fault:info
        expr: >-
          group by (mesh, node, origin, database, at_fault) (
            mesh_origin_database:packetboat_site_fault:info == 1
              and on (mesh, database) last_over_time(mesh_database:packetboat_database_outage:info[3m])
              unless on (mesh, origin, database) packetboat_site_state{state="current"}
            or on (mesh, origin, database) mesh_origin_database:packetboat_site_fault:info == 1
              and on (mesh, at_fault) mesh:packetboat_shared_fault:info
            or on (mesh, origin, database) mesh_origin_database:packetboat_stalled_site:info
              * on (mesh) group_left (at_fault) topk by (mesh) (1, last_over_time(mesh:packetboat_shared_fault:info[2m]))
            or on (mesh, origin, database) mesh_origin_database:packetboat_late_site:info
              * on (mesh) group_left (at_fault) topk by (mesh) (1, mesh:packetboat_shared_fault:info)
              unless on (mesh, database) mesh_database:packetboat_database_outage:info
            or on (mesh, origin, database) label_replace(mesh_origin_database:packetboat_stalled_site:info, "at_fault", "$1", "blocked_at", "(.+)")
              and on (mesh, at_fault) label_replace(mesh_origin_database:packetboat_late_site:info, "at_fault", "$1", "origin", "(.+)")
            or on (mesh, origin, database) label_replace(mesh_origin_database:packetboat_stalled_site:info, "at_fault", "$1", "origin", "(.+)")
          )

      # A site whose PacketboatDataLate resolves in this evaluation. The alerts that it inhibited resolve with it, and notify
      # only if their condition lasts for another `for`.
      - record: mesh_node:packetboat_recovered_site:info
        expr: >-
          group by (mesh, node) (ALERTS{alertname="PacketboatDataLate"} == 1)
          unless on (mesh, node) mesh_origin_database:packetboat_site_fault:info

      # The severity of a failure of each node or its links. It is a warning if another consumer does the work.
      - record: job_instance:packetboat_outage_severity:info
        expr: >-
          label_replace(job_instance:packetboat_node:info, "severity", "warning", "", "")
            and on (job, instance) job_instance:packetboat_redundant_consumer:info
            unless on (mesh, node) label_replace(mesh_origin_database:packetboat_late_site:info{state="stalled"}, "node", "$1", "blocked_at", "(.+)")
          or on (job, instance) label_replace(job_instance:packetboat_node:info, "severity", "critical", "", "")

      # The severity of a failure of each link. It is a warning for a copy.
      - record: job_instance_to:packetboat_link_severity:info
        expr: >-
          label_replace(
            group by (job, instance, to) (job_instance_to:packetboat_copy:info)
            * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info),
          "severity", "warning", "", "")
          or on (job, instance, to) group by (job, instance, to) (last_over_time(packetboat_link_up[5m]))
            * on (job, instance) group_left (mesh, node, region, severity) topk by (job, instance) (1, job_instance:packetboat_outage_severity:info)

      # At fault for a link is its next hop if that has an alert, and otherwise its own node. When the next hop recovers, the label
      # changes and restarts the `for` of the link's alerts, so the link has time to reconnect.
      - record: job_instance_to:packetboat_link_fault:info
        expr: >-
          group by (job, instance, to, at_fault) (
            label_replace(last_over_time(packetboat_next_hop_failing[5m]) == 1, "at_fault", "$1", "next_hop", "(.+)")
              * on (job, instance) group_left (mesh) topk by (job, instance) (1, job_instance:packetboat_node:info)
              and on (mesh, at_fault) (
                job_instance_database:packetboat_database_fault:info
                or mesh_origin_database:packetboat_site_fault:info
                or ALERTS{alertname="PacketboatDown", alertstate="firing"} and on (job, instance) up == 0
              )
            or on (job, instance, to) last_over_time(packetboat_link_database_info[5m])
              * on (job, instance) group_left (mesh) topk by (job, instance) (1, job_instance:packetboat_node:info)
              * on (mesh, database) group_left (at_fault) topk by (mesh, database) (1, job_instance_database:packetboat_database_fault:info)
            or on (job, instance, to) last_over_time(packetboat_link_up[5m])
          )
          * on (job, instance, to) group_left (mesh, node, region, severity) topk by (job, instance, to) (1, job_instance_to:packetboat_link_severity:info)

      # Metrics are lost, or will be soon.
      - alert: PacketboatLosesMetrics
        expr: >-
          (
            label_replace(
              sum by (job, instance, to, reason) (increase(packetboat_dropped_metrics_total{reason!="discarded"}[5m])) > 0
              and on (job, instance, to) job_instance_to:packetboat_copy:info,
            "severity", "warning", "", "")
            or on (job, instance, to, reason)
            sum by (job, instance, to, reason) (increase(packetboat_dropped_metrics_total{reason!="discarded"}[5m])) > 0
          )
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        labels: { severity: '{{ or $labels.severity "critical" }}', at_fault: "{{ $labels.node }}" }
        annotations:
          summary: "{{ $labels.node }} is losing metrics."
          description: >-
            {{ $labels.node }} lost {{ $value | humanize }} metrics in 5 minutes. Reason: {{ $labels.reason }}.
            {{ with $labels.to }}Link: {{ . }}.{{ end }}
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatlosesmetrics
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-node?viewPanel=14&var-instance={{ $labels.instance }}{{ end }}

      - alert: PacketboatSpoolEstimatedFull
        expr: mesh_node:packetboat_unscraped_spool_full:seconds == 0
        labels: { severity: critical, at_fault: "{{ $labels.node }}" }
        annotations:
          summary: "{{ $labels.node }} is cut off or down. If it is running, it has probably reached a limit."
          description: >-
            By its last report, the spool of {{ $labels.node }} is estimated to be full now. If the agent is running, it is
            blocking its producers or dropping metrics.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatspoolestimatedfull
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-mesh?viewPanel=31{{ end }}

      # If the estimate started lower, the notification of the outage has just said so.
      - alert: PacketboatSpoolEstimatedFullIn4Hours
        expr: >-
          mesh_node:packetboat_unscraped_spool_full:seconds > 0 < 4 * 3600
          and max_over_time(mesh_node:packetboat_unscraped_spool_full:seconds[5h]) > 4 * 3600 + 15 * 60
        labels: { severity: critical, at_fault: "{{ $labels.node }}" }
        annotations:
          summary: "{{ $labels.node }} is cut off or down. If it is running, its spool is full in about {{ $value | humanizeDuration }}."
          description: By its last report, the spool of {{ $labels.node }} is estimated to be full in {{ $value | humanizeDuration }}.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatspoolestimatedfullin4hours
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-mesh?viewPanel=31{{ end }}

      - alert: PacketboatSpoolFullIn4Hours
        expr: >-
          (max without (metric) (packetboat:last_known{metric="spool_full_seconds"}) < 4 * 3600)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 5m
        labels: { severity: critical, at_fault: "{{ $labels.node }}" }
        annotations:
          summary: The spool of {{ $labels.node }} is full, or will be within 4 hours.
          description: The spool of {{ $labels.node }} will be full in {{ $value | humanizeDuration }}.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatspoolfullin4hours
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-node?viewPanel=13&var-instance={{ $labels.instance }}{{ end }}

      - alert: PacketboatSpoolFullIn12Hours
        expr: >-
          (max without (metric) (packetboat:last_known{metric="spool_full_seconds"}) < 12 * 3600)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 15m
        labels: { severity: warning, at_fault: "{{ $labels.node }}" }
        annotations:
          summary: The spool of {{ $labels.node }} will be full within 12 hours.
          description: The spool of {{ $labels.node }} will be full in {{ $value | humanizeDuration }}.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatspoolfullin12hours
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-node?viewPanel=13&var-instance={{ $labels.instance }}{{ end }}

      # The agent has already waited for 15 minutes, so this alert has no `for`.
      - alert: PacketboatSpoolTooSmall
        expr: >-
          (max without (metric) (packetboat:last_known{metric="spool_capacity_seconds"}) and max without (metric) (packetboat:last_known{metric="spool_capacity_low"}) == 1)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        labels: { severity: warning, at_fault: "{{ $labels.node }}" }
        annotations:
          summary: The spool of {{ $labels.node }} is too small for an outage of 4 hours.
          description: The spool of {{ $labels.node }} would last {{ $value | humanizeDuration }} in an outage.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatspooltoosmall
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-node?viewPanel=13&var-instance={{ $labels.instance }}{{ end }}

      - alert: PacketboatDiskNearlyFull
        expr: >-
          (
            max without (metric) (packetboat:last_known{metric="disk_room_bytes"})
            < max without (metric) (packetboat:last_known{metric="spool_limit_bytes"}) - max without (metric) (packetboat:last_known{metric="spool_disk_bytes"})
          )
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 15m
        labels: { severity: warning, at_fault: "{{ $labels.node }}" }
        annotations:
          summary: The disk of {{ $labels.node }} has less free space than the spool may need.
          description: >-
            The spool disk on {{ $labels.node }} has {{ $value | humanize1024 }}B free, so the spool cannot grow to its limit.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatdisknearlyfull
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-node?viewPanel=13&var-instance={{ $labels.instance }}{{ end }}

      # Unreachable nodes.
      - alert: PacketboatDown
        expr: >-
          (up == 0)
          * on (job, instance) group_left (mesh, node, region, severity) topk by (job, instance) (1, job_instance:packetboat_outage_severity:info)
          unless on (mesh, node) mesh_node:packetboat_recovered_site:info
        for: 3m
        labels: { severity: "{{ $labels.severity }}", at_fault: "{{ $labels.node }}" }
        annotations:
          summary: "{{ $labels.node }} is not responding."
          description: >-
            Prometheus cannot reach {{ $labels.node }} at {{ $labels.instance }}.
            If the process is down, it is not accepting metrics.
            {{- with printf "mesh_node_source:packetboat_site_backlog:metrics{mesh=%q, node=%q}" $labels.mesh $labels.node | query }}
            Backlog: {{ first . | value | humanize }} metrics
            {{- if eq (first . | label "source") "estimated" }} (estimated, if the agent is running){{ end }}.{{ end }}
            {{- with printf "mesh_node:packetboat_estimated_spool_full:seconds{mesh=%q, node=%q}" $labels.mesh $labels.node | query }}
            Estimated time until its spool is full: {{ first . | value | humanizeDuration }}.{{ end }}
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatdown
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-mesh?viewPanel=1{{ end }}

      - alert: PacketboatAgentSilent
        expr: >-
          time() - max by (mesh, node) (
            (
              packetboat_node_last_seen_timestamp_seconds
              or last_over_time(packetboat_node_last_seen_timestamp_seconds[3m]) and on (job, instance) up == 0
            )
            * on (job, instance) group_left (mesh) topk by (job, instance) (1, job_instance:packetboat_node:info)
            unless on (job, instance) (job_instance:packetboat_failing_consumer:info or mesh_node:packetboat_wrong_clock:seconds)
          ) > 180
          unless on (mesh, node) mesh_node:packetboat_recovered_site:info
          unless on (mesh, node) (job_instance:packetboat_node:info and on (job, instance) last_over_time(packetboat_link_paused[5m]) == 1)
        for: 2m
        labels: { severity: critical, at_fault: "{{ $labels.node }}" }
        annotations:
          summary: "{{ $labels.node }} has stopped sending to its next hop."
          description: >-
            Nothing has been received from agent {{ $labels.node }} for {{ $value | humanizeDuration }}.
            {{- with printf "mesh_node_source:packetboat_site_backlog:metrics{mesh=%q, node=%q}" $labels.mesh $labels.node | query }}
            Backlog: {{ first . | value | humanize }} metrics
            {{- if eq (first . | label "source") "estimated" }} (estimated, if the agent is running){{ end }}.{{ end }}
            {{- with printf "mesh_node:packetboat_estimated_spool_full:seconds{mesh=%q, node=%q}" $labels.mesh $labels.node | query }}
            Estimated time until its spool is full: {{ first . | value | humanizeDuration }}.{{ end }}
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatagentsilent
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-mesh?viewPanel=3{{ end }}

      # An agent that Prometheus does not scrape reports its problems to its next hop. As on scraped agents, overdue
      # acknowledgements raise no alert, and neither does a link that another fault explains.
      # The alert keeps firing while the site is cut off, because silence is no recovery.
      - alert: PacketboatAgentTellsProblem
        expr: >-
          max by (mesh, node, severity, subject) (
            (packetboat_node_problem or last_over_time(packetboat_node_problem[5m]) and on (job, instance) up == 0)
            * on (job, instance) group_left (mesh) topk by (job, instance) (1, job_instance:packetboat_node:info)
            unless on (job, instance, node, severity, subject, kind) (
              last_over_time(packetboat_node_problem{kind="acks_overdue"}[5m])
              or last_over_time(packetboat_node_problem{kind=~"link_slow|readers_slow", severity="warning", subject=~"link .+"}[5m])
                and on (job, instance) job_instance_database:packetboat_database_fault:info
              or last_over_time(packetboat_node_problem{kind=~"link_.+"}[5m])
                and on (job, instance) (job_instance:packetboat_node:info and on (mesh) last_over_time(mesh:packetboat_shared_fault:info[3m]))
            )
          )
          unless on (mesh, node) job_instance:packetboat_node:info
          or group by (mesh, node, severity, subject) (ALERTS{alertname="PacketboatAgentTellsProblem", alertstate="firing"})
            and on (mesh, node) mesh_origin_database:packetboat_late_site:info
            unless on (node) packetboat_node_version_info
        for: 5m
        labels: { severity: "{{ $labels.severity }}", at_fault: "{{ $labels.node }}" }
        annotations:
          summary: "{{ $labels.node }} reports a problem with its {{ $labels.subject }}."
          description: >-
            {{ $labels.node }} reports a problem with its {{ $labels.subject }}. Run `packetboat status -t` for details.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatagenttellsproblem
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-mesh?viewPanel=3{{ end }}

      # If all nodes agree with each other, the wrong clock is on the Prometheus host.
      - alert: PacketboatClockWrong
        expr: >-
          label_replace(mesh_node:packetboat_wrong_clock:seconds, "at_fault", "prometheus", "", "")
          and on () count(job_instance:packetboat_clock:ahead_seconds) > 1
          and on () min(abs(job_instance:packetboat_clock:ahead_seconds)) > 30
          and on () stddev(job_instance:packetboat_clock:ahead_seconds) < 10
          or ignoring (at_fault) mesh_node:packetboat_wrong_clock:seconds
        for: 5m
        labels: { severity: warning, at_fault: "{{ or $labels.at_fault $labels.node }}" }
        annotations:
          summary: "{{ $labels.node }} has clock skew, which affects its metric timestamps."
          description: >-
            The clock on {{ $labels.node }} differs from the Prometheus clock by {{ $value | humanizeDuration }}.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatclockwrong
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-mesh?viewPanel=1{{ end }}

      # Backlogs.
      - alert: PacketboatLinkDown
        expr: >-
          (
            (packetboat_link_up or last_over_time(packetboat_link_up[5m]) and on (job, instance) up == 0) == 0
            unless last_over_time(packetboat_link_stalled[5m]) == 1
            unless last_over_time(packetboat_link_paused[5m]) == 1
          )
          * on (job, instance, to) group_left (mesh, node, region, severity, at_fault)
          topk by (job, instance, to) (1, job_instance_to:packetboat_link_fault:info)
          unless on (mesh, node) mesh_node:packetboat_recovered_site:info
        for: 5m
        labels: { severity: "{{ $labels.severity }}", at_fault: "{{ or $labels.at_fault $labels.node }}" }
        annotations:
          summary: "{{ $labels.node }} cannot deliver over link {{ $labels.to }}."
          description: >-
            Link {{ $labels.to }} on {{ $labels.node }} is not delivering. Its metrics are being buffered.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatlinkdown
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-node?viewPanel=11&var-instance={{ $labels.instance }}{{ end }}

      - alert: PacketboatLinkStalled
        expr: >-
          ((packetboat_link_stalled or last_over_time(packetboat_link_stalled[5m]) and on (job, instance) up == 0) == 1)
          * on (job, instance, to) group_left (mesh, node, region, severity, at_fault)
          topk by (job, instance, to) (1, job_instance_to:packetboat_link_fault:info)
          unless on (mesh, node) mesh_node:packetboat_recovered_site:info
        for: 5m
        labels: { severity: "{{ $labels.severity }}", at_fault: "{{ or $labels.at_fault $labels.node }}" }
        annotations:
          summary: The next hop of {{ $labels.node }} is connected but is not acknowledging metrics.
          description: >-
            Link {{ $labels.to }} on {{ $labels.node }} is stalled.
            Likely causes are a broker resource alarm, a hung receiver, or dropped packets.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatlinkstalled
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-node?viewPanel=11&var-instance={{ $labels.instance }}{{ end }}

      # Overdue acknowledgements have no alert of their own. They stall the watermark, which PacketboatDataLate covers.
      - alert: PacketboatAcksRefused
        expr: >-
          (max without (metric) (packetboat:last_known{metric="acks_refused"}) == 1)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 5m
        labels: { severity: warning, at_fault: "{{ $labels.broker }}" }
        annotations:
          summary: Broker {{ $labels.broker }} denies {{ $labels.node }} access to a reply queue.
          description: >-
            {{ $labels.node }} cannot {{ $labels.direction }} end-to-end acknowledgements through broker {{ $labels.broker }}.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatacksrefused
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-node?viewPanel=27&var-instance={{ $labels.instance }}{{ end }}

      # A single purge or broker failure needs no action, and its resends end before this fires.
      - alert: PacketboatKeepsResending
        expr: >-
          (increase(packetboat_resent_metrics_total[5m]) > 0)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 15m
        labels: { severity: warning, at_fault: "{{ $labels.node }}" }
        annotations:
          summary: Messages from {{ $labels.node }} keep leaving a broker unacknowledged.
          description: >-
            Link {{ $labels.to }} on {{ $labels.node }} resent {{ $value | humanize }} metrics in 5 minutes.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatkeepsresending
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-node?viewPanel=29&var-instance={{ $labels.instance }}{{ end }}

      - alert: PacketboatEndpointDown
        expr: >-
          (
            max without (metric) (packetboat:last_known{metric="link_endpoint_down"})
            and on (job, instance, to) last_over_time(packetboat_link_up[5m]) == 1
          )
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 5m
        labels: { severity: warning, at_fault: "{{ $labels.address }}" }
        annotations:
          summary: The Graphite server {{ $labels.address }} is down.
          description: >-
            {{ $labels.node }} cannot write to {{ $labels.address }}.
            The other servers on link {{ $labels.to }} are receiving its share.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatendpointdown
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-node?viewPanel=11&var-instance={{ $labels.instance }}{{ end }}

      - alert: PacketboatPauseForgotten
        expr: >-
          (
            max without (metric) (packetboat:last_known{metric="link_paused"}) == 1
            or max without (metric) (packetboat:last_known{metric="draining"}) == 1
          )
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 4h
        labels: { severity: warning, at_fault: "{{ $labels.node }}" }
        annotations:
          summary: A pause or a drain of {{ $labels.node }} has lasted for four hours.
          description: >-
            {{ with $labels.to }}The link {{ . }} of {{ $labels.node }} is still paused.
            {{ else }}{{ $labels.node }} is still being drained.{{ end }}
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatpauseforgotten
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-node?viewPanel=11&var-instance={{ $labels.instance }}{{ end }}

      - alert: PacketboatNextHopSlow
        expr: >-
          (
            (
              last_over_time(packetboat_backlog_oldest_age_seconds[5m]) > 60
              and last_over_time(packetboat_drain_seconds[5m]) > 86400
              unless last_over_time(packetboat_link_paced[5m]) == 1
              or last_over_time(packetboat_oldest_in_flight_seconds[5m]) > 10
              or last_over_time(packetboat_link_slow[5m]) == 1 unless last_over_time(packetboat_backlog_oldest_age_seconds[5m])
            )
            and max_over_time(packetboat_link_up[2m]) == 1
          )
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
          unless on (mesh) job_instance_database:packetboat_database_fault:info
        for: 10m
        labels: { severity: warning, at_fault: "{{ $labels.node }}" }
        annotations:
          summary: The next hop of {{ $labels.node }} cannot keep up with the ingest rate.
          description: >-
            Link {{ $labels.to }} on {{ $labels.node }} is up, but its next hop is too slow.
            The oldest metric has waited for {{ $value | humanizeDuration }}.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatnexthopslow
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-node?viewPanel=12&var-instance={{ $labels.instance }}{{ end }}

      # Prometheus 3 stores the bucket 60 as 60.0.
      - alert: PacketboatArrivesLate
        expr: >-
          (
            rate(packetboat_delivery_age_seconds_count[5m]) > 0
            unless ignoring (le) rate(packetboat_delivery_age_seconds_bucket{le=~"60|60.0"}[5m]) > 0
          )
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
          unless on (mesh, node) mesh_node:packetboat_wrong_clock:seconds
        for: 5m
        labels: { severity: warning, at_fault: "{{ $labels.node }}" }
        annotations:
          summary: All metrics from {{ $labels.node }} are arriving late, so graphs are lagging.
          description: >-
            Every batch on link {{ $labels.to }} of {{ $labels.node }} is more than a minute old.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatarriveslate
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-node?viewPanel=22&var-instance={{ $labels.instance }}{{ end }}

      - alert: PacketboatOrphanedBacklog
        expr: >-
          (max without (metric) (packetboat:last_known{metric="orphaned_metrics"}) > 0)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 5m
        labels: { severity: warning, at_fault: "{{ $labels.node }}" }
        annotations:
          summary: A backlog on {{ $labels.node }} belongs to a link that is no longer in the topology.
          description: >-
            {{ $labels.node }} has {{ $value | humanize }} metrics waiting for the removed link {{ $labels.to }}.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatorphanedbacklog
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-node?viewPanel=33&var-instance={{ $labels.instance }}{{ end }}

      - alert: PacketboatBatchesSetAside
        expr: >-
          (max without (metric) (packetboat:last_known{metric="set_aside_metrics"}) > 0)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 15m
        labels: { severity: warning, at_fault: "{{ $labels.node }}" }
        annotations:
          summary: The next hop of {{ $labels.node }} is rejecting some metrics.
          description: >-
            {{ $labels.node }} has set aside {{ $value | humanize }} metrics that were rejected on link {{ $labels.to }}.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatbatchessetaside
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-node?viewPanel=33&var-instance={{ $labels.instance }}{{ end }}

      # Producers.
      # An input must have been active in three separate three-minute periods, so that a quick test with `emit` does not count.
      - alert: PacketboatInputSilent
        expr: >-
          (
            increase(packetboat_accepted_metrics_total{input!~"queue|node|collect|munin|prometheus|self|aggregate|link"}[10m]) == 0
            and count_over_time((increase(packetboat_accepted_metrics_total[3m]) > 0)[1h:3m]) >= 3
            unless on (job, instance) max_over_time(packetboat_draining[10m]) == 1
            unless on (job, instance, input) last_over_time(packetboat_input_silence_expected[5m])
          )
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 1m
        labels: { severity: critical, at_fault: "{{ $labels.node }}" }
        annotations:
          summary: Producers have stopped sending to {{ $labels.node }}.
          description: >-
            {{ $labels.node }} has received nothing on input {{ $labels.input }} for 10 minutes.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatinputsilent
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-node?viewPanel=9&var-instance={{ $labels.instance }}{{ end }}

      - alert: PacketboatProducerStopped
        expr: >-
          (
            (packetboat_client_stopped_seconds or last_over_time(packetboat_client_stopped_seconds[5m]) and on (job, instance) up == 0)
            < 3600
          )
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 6m
        labels: { severity: warning, at_fault: "{{ $labels.node }}" }
        annotations:
          summary: A producer has stopped sending to {{ $labels.node }}.
          description: >-
            {{ $labels.client }} has sent nothing to {{ $labels.node }} for {{ $value | humanizeDuration }}.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatproducerstopped
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-node?viewPanel=9&var-instance={{ $labels.instance }}{{ end }}

      - alert: PacketboatTimestampsOff
        expr: >-
          (abs(last_over_time(packetboat_client_timestamps_ahead_seconds[2m])) > 0)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
          unless on (mesh, node) mesh_node:packetboat_wrong_clock:seconds
        for: 5m
        labels: { severity: warning, at_fault: "{{ $labels.node }}" }
        annotations:
          summary: A producer is sending wrong timestamps to {{ $labels.node }}.
          description: >-
            The timestamps of {{ $labels.client }} differ from the clock of {{ $labels.node }} by {{ $value | humanizeDuration }}.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboattimestampsoff
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-node?viewPanel=9&var-instance={{ $labels.instance }}{{ end }}

      - alert: PacketboatNewSeriesFlood
        expr: >-
          (
            max by (job, instance, client, growing) (last_over_time(packetboat_client_new_series[2m])) >= 10000
            or max by (job, instance, growing) (last_over_time(packetboat_fleet_new_series[2m]))
          )
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        labels: { severity: warning, at_fault: "{{ $labels.node }}" }
        annotations:
          summary: A producer is causing a cardinality spike on {{ $labels.node }}.
          description: >-
            {{ or $labels.client "A group of clients" }} has sent {{ $value | humanize }} new series to {{ $labels.node }} in the last few minutes.
            {{ with $labels.growing }}Most begin with {{ . }}{{ end }}
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatnewseriesflood
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-node?viewPanel=9&var-instance={{ $labels.instance }}{{ end }}

      - alert: PacketboatSeriesUntracked
        expr: >-
          (max without (metric) (packetboat:last_known{metric="known_series_full"}) == 1)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        labels: { severity: warning, at_fault: "{{ $labels.node }}" }
        annotations:
          summary: Cardinality tracking on {{ $labels.node }} is full.
          description: >-
            {{ $labels.node }} cannot track any more series, so it no longer detects cardinality spikes.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatseriesuntracked
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-node?viewPanel=9&var-instance={{ $labels.instance }}{{ end }}

      - alert: PacketboatAggregateIncomplete
        expr: >-
          (increase(packetboat_aggregate_skipped_points_total[10m]) > 0)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        labels: { severity: warning, at_fault: "{{ $labels.node }}" }
        annotations:
          summary: Points are missing from the aggregated results of {{ $labels.node }}.
          description: >-
            {{ $labels.node }} has skipped {{ $value | humanize }} points in the last ten minutes, reason {{ $labels.reason }}.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboataggregateincomplete
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-node?viewPanel=9&var-instance={{ $labels.instance }}{{ end }}

      - alert: PacketboatLinesRefused
        expr: >-
          (sum by (job, instance, input, reason) (increase(packetboat_rejected_metrics_total{reason!="nan"}[5m])) > 0)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 10m
        labels: { severity: warning, at_fault: "{{ $labels.node }}" }
        annotations:
          summary: "{{ $labels.node }} is rejecting metric lines."
          description: >-
            {{ $labels.node }} rejected {{ $value | humanize }} lines in 5 minutes.
            Input: {{ $labels.input }}. Reason: {{ $labels.reason }}.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatlinesrefused
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-node?viewPanel=31&var-instance={{ $labels.instance }}{{ end }}

      - alert: PacketboatLoginsRefused
        expr: >-
          (
            increase(packetboat_refused_logins_total[5m]) > 0
            unless max_over_time(packetboat_locked_out_users[5m]) > 0
          )
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 10m
        labels: { severity: warning, at_fault: "{{ $labels.node }}" }
        annotations:
          summary: A client is repeatedly failing to log in to {{ $labels.node }}.
          description: >-
            {{ $labels.node }} rejected {{ $value | humanize }} logins in 5 minutes.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatloginsrefused
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-node?viewPanel=32&var-instance={{ $labels.instance }}{{ end }}

      - alert: PacketboatUserLockedOut
        expr: >-
          (max without (metric) (packetboat:last_known{metric="locked_out_users"}) > 0)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 5m
        labels: { severity: critical, at_fault: "{{ $labels.node }}" }
        annotations:
          summary: "{{ $labels.node }} cannot load a user's passcode_hash_file."
          description: >-
            {{ $value }} users cannot log in to {{ $labels.node }}, even with the correct passcode.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatuserlockedout
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-node?viewPanel=32&var-instance={{ $labels.instance }}{{ end }}

      - alert: PacketboatPollFails
        expr: >-
          (max without (metric) (packetboat:last_known{metric="poll_up"}) == 0)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 10m
        labels: { severity: warning, at_fault: "{{ $labels.node }}" }
        annotations:
          summary: A munin-node or exporter is not returning metrics to {{ $labels.node }}.
          description: >-
            {{ $labels.node }} cannot poll {{ $labels.target }}.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatpollfails
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-node?viewPanel=36&var-instance={{ $labels.instance }}{{ end }}

      # Files.
      - alert: PacketboatCertificateExpires
        expr: >-
          (max without (metric) (packetboat:last_known{metric="certificate_expiry_seconds"}) < 14 * 86400)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 15m
        labels: { severity: warning, at_fault: "{{ $labels.node }}" }
        annotations:
          summary: A TLS certificate of {{ $labels.node }} expires within two weeks.
          description: "{{ $labels.file }} of {{ $labels.node }} expires in {{ $value | humanizeDuration }}."
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatcertificateexpires
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-node?viewPanel=44&var-instance={{ $labels.instance }}{{ end }}

      - alert: PacketboatNextHopCertificateExpires
        expr: >-
          (max without (metric) (packetboat:last_known{metric="next_hop_certificate_expiry_seconds"}) < 14 * 86400)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 5m
        labels: { severity: warning, at_fault: "{{ $labels.address }}" }
        annotations:
          summary: The TLS certificate of {{ $labels.address }} expires within two weeks.
          description: >-
            The certificate that {{ $labels.address }} presents to {{ $labels.node }} expires in {{ $value | humanizeDuration }}.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatnexthopcertificateexpires
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-node?viewPanel=44&var-instance={{ $labels.instance }}{{ end }}

      - alert: PacketboatCertificateStale
        expr: >-
          (max without (metric) (packetboat:last_known{metric="certificate_stale"}) == 1)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 5m
        labels: { severity: warning, at_fault: "{{ $labels.node }}" }
        annotations:
          summary: "{{ $labels.node }} cannot use a new TLS certificate."
          description: "{{ $labels.file }} of {{ $labels.node }} has changed, and the old certificate is still in use."
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatcertificatestale
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-node?viewPanel=44&var-instance={{ $labels.instance }}{{ end }}

      - alert: PacketboatTopologyStale
        expr: >-
          (max without (metric) (packetboat:last_known{metric="topology_stale"}) == 1)
          * on (job, instance) group_left (mesh, node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        for: 5m
        labels: { severity: warning, at_fault: "{{ $labels.node }}" }
        annotations:
          summary: "{{ $labels.node }} has not applied a topology change."
          description: >-
            {{ $labels.node }} is still using its old topology, in full or in part.
            The new file is invalid, or needs a reload or restart.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboattopologystale
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-node?viewPanel=45&var-instance={{ $labels.instance }}{{ end }}

      # This fires for nodes that differ from the majority, or for all nodes if there is no majority.
      - alert: PacketboatTopologiesDiffer
        expr: >-
          mesh_node_topology:packetboat_topology:info
          and on (mesh) count by (mesh) (group by (mesh, topology) (mesh_node_topology:packetboat_topology:info)) > 1
          unless on (mesh, topology) (
            count by (mesh, topology) (mesh_node_topology:packetboat_topology:info)
            > on (mesh) group_left count by (mesh) (mesh_node_topology:packetboat_topology:info) / 2
          )
        for: 15m
        labels: { severity: warning, at_fault: "{{ $labels.node }}" }
        annotations:
          summary: "{{ $labels.node }} is running a different topology."
          description: >-
            {{ $labels.node }} is running a different topology from other nodes in its mesh.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboattopologiesdiffer
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-mesh?viewPanel=1{{ end }}

      # These two alerts come after the alerts that they inhibit, so that Alertmanager sees them resolve last.
      - alert: PacketboatDatabaseUnreached
        expr: job_instance_database:packetboat_database_fault:info == 1
        labels: { severity: critical }
        annotations:
          summary: No metrics are reaching {{ $labels.database }}. Check {{ $labels.at_fault }}.
          description: >-
            Neither {{ $labels.node }} nor any other node is delivering metrics to {{ $labels.database }}. Check {{ $labels.at_fault }}.
            {{- with printf "bottomk(1, mesh_node:packetboat_estimated_spool_full:seconds{mesh=%q})" $labels.mesh | query }}
            Estimated time until the first spool is full: {{ first . | value | humanizeDuration }}, on {{ first . | label "node" }}.{{ end }}
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatdatabaseunreached
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-node?viewPanel=11&var-instance={{ $labels.instance }}{{ end }}

      # The nodes have already waited for 150 s, so this alert has no `for`.
      - alert: PacketboatDataLate
        expr: mesh_origin_database:packetboat_site_fault:info == 1
        labels: { severity: critical }
        annotations:
          summary: >-
            {{ if ne $labels.at_fault $labels.node }}Metrics from {{ $labels.node }} are held up at {{ $labels.at_fault }}.
            {{- else }}{{ with printf "mesh_node:packetboat_estimated_spool_full:seconds{mesh=%q, node=%q}" $labels.mesh $labels.node | query }}
            {{- $labels.node }} is cut off or down. If it is running, its spool is full in about {{ first . | value | humanizeDuration }}.
            {{- else }}Metrics from {{ $labels.node }} have stalled.{{ end }}{{ end }}
          description: >-
            The watermark of {{ $labels.node }} in {{ $labels.database }} has stopped advancing, so recent metrics may be missing.
            Check {{ $labels.at_fault }}.
            {{- with printf "mesh_node_source:packetboat_site_backlog:metrics{mesh=%q, node=%q}" $labels.mesh $labels.node | query }}
            Backlog: {{ first . | value | humanize }} metrics
            {{- if eq (first . | label "source") "estimated" }} (estimated, if the agent is running){{ end }}.{{ end }}
            {{- with printf "mesh_node:packetboat_estimated_spool_full:seconds{mesh=%q, node=~'%s|%s'}" $labels.mesh $labels.node $labels.at_fault | query }}
            Estimated time until its spool is full: {{ first . | value | humanizeDuration }}.{{ end }}
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatdatalate
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-mesh?viewPanel=29{{ end }}

      - alert: PacketboatSiteBehind
        expr: >-
          min by (mesh, origin, database) (last_over_time(packetboat_site_catch_up_seconds[2m]) > 0)
          * on (mesh, origin, database) group_right group by (mesh, node, origin, database) (
            mesh_origin_database:packetboat_late_site:info{state!="stalled"}
          )
          unless on (mesh, database) job_instance_database:packetboat_database_fault:info
          unless on (mesh, node) mesh_node:packetboat_wrong_clock:seconds
        for: 2m
        labels: { severity: warning, at_fault: "{{ $labels.node }}" }
        annotations:
          summary: "{{ $labels.node }} is catching up, or has no watermark."
          description: >-
            {{ $labels.database }} may be missing recent metrics from {{ $labels.node }}.
            {{ if lt $value 1e9 }}ETA: {{ $value | humanizeDuration }}.{{ else }}There is no ETA.{{ end }}
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatsitebehind
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-mesh?viewPanel=29{{ end }}

      - alert: PacketboatDataUnverified
        expr: >-
          time() - max by (mesh, node, reason) (
            label_replace(last_over_time(packetboat_unverified_timestamp_seconds[5m]), "node", "$1", "origin", "(.+)")
          ) < 3600
        labels: { severity: warning, at_fault: "{{ $labels.node }}" }
        annotations:
          summary: Metrics of {{ $labels.node }} from a past time range may be missing.
          description: >-
            Some metrics from {{ $labels.node }} cannot be accounted for. Reason: {{ $labels.reason }}.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatdataunverified
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-mesh?viewPanel=29{{ end }}

      - alert: PacketboatCarbonDropping
        expr: >-
          ((packetboat_carbon_dropped_since_timestamp_seconds
            or last_over_time(packetboat_carbon_dropped_since_timestamp_seconds[5m]) and on (job, instance) up == 0) > 0)
          * on (job, instance) group_left (node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
        labels: { severity: critical, at_fault: "{{ $labels.address }}" }
        annotations:
          summary: carbon behind {{ $labels.address }} has dropped metrics that were delivered to it.
          description: >-
            Its counter {{ $labels.counter }} has risen: {{ $labels.remedy }}.
            Then run `packetboat replay --from '{{ $value | humanizeTimestamp | printf "%.16s" }}'` on {{ $labels.node }}. One consumer is enough.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatcarbondropping
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-mesh?viewPanel=29{{ end }}

      # The nodes have already waited for three minutes, so this alert has no `for`. The last counters can be two minutes
      # old when carbon dies, so a link that is down explains them before it counts as a database fault.
      - alert: PacketboatCarbonCountersMissing
        expr: >-
          ((packetboat_carbon_counters_missing
            or last_over_time(packetboat_carbon_counters_missing[5m]) and on (job, instance) up == 0) == 1)
          * on (job, instance) group_left (node, region) topk by (job, instance) (1, job_instance:packetboat_node:info)
          unless on (job, instance) last_over_time(job_instance_database:packetboat_database_fault:info[5m])
          unless on (job, instance) (min_over_time(packetboat_link_up[2m]) == 0 and on (job, instance, to) packetboat_link_database_info)
        labels: { severity: warning, at_fault: "{{ $labels.address }}" }
        annotations:
          summary: carbon's own counters are not arriving from {{ $labels.address }}.
          description: >-
            {{ $labels.node }} gets no recent counters from graphite-web at {{ $labels.address }}, so carbon may be dropping metrics.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatcarboncountersmissing
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-mesh?viewPanel=29{{ end }}

      - alert: PacketboatDuplicateAgent
        expr: max by (mesh, node) (label_replace(packetboat_duplicate_agent, "node", "$1", "origin", "(.+)")) == 1
        labels: { severity: warning, at_fault: "{{ $labels.node }}" }
        annotations:
          summary: Several hosts run an agent with the name {{ $labels.node }}.
          description: >-
            The watermark of {{ $labels.node }} is unreliable until each agent has its own name.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatduplicateagent
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-mesh?viewPanel=29{{ end }}

      # An example of an alert that tolerates delayed data. It covers the targets of a site's Prometheus whose external label
      # `packetboat_origin` is the name of its agent. It compares their last successful scrape with the watermark instead of
      # the current time, so a link outage does not trigger it.
      - alert: PacketboatDistantTargetSilent
        expr: >-
          label_replace(min by (origin) (mesh_origin_database:packetboat_complete_until:timestamp), "node", "$1", "origin", "(.+)")
          - on (node) group_right
          label_replace(max_over_time((timestamp(up{packetboat_origin!=""}) and up{packetboat_origin!=""} == 1)[1d:1m]),
          "node", "$1", "packetboat_origin", "(.+)")
          > 5 * 60
        for: 5m
        labels: { severity: warning, at_fault: "{{ $labels.node }}" }
        annotations:
          summary: A scrape target at site {{ $labels.node }} is down.
          description: >-
            {{ $labels.instance }} at site {{ $labels.node }} has not been scraped successfully for {{ $value | humanizeDuration }}.
          runbook_url: >-
            {{ with query "packetboat:runbook:info" }}{{ first . | label "url" }}{{ else }}file:///usr/share/doc/packetboat/docs/runbook.md{{ end }}#packetboatdistanttargetsilent
          dashboard_url: >-
            {{ with query "packetboat:grafana:info" }}{{ first . | label "url" }}/d/packetboat-mesh?viewPanel=29{{ end }}

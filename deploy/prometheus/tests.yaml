# Unit tests of the alerts. To run them: promtool test rules tests.yaml
#
# All tests have the same course. Minutes 0 to 9: all is well, and one scrape fails in minute 5. Minutes 10 to 39: the
# problem is there, and one scrape fails in minute 30. From minute 40 on, the problem is over. Each test lists all alerts
# that fire in minutes 9, 30 and 69.
rule_files: [rules.yaml]
evaluation_interval: 1m
tests:
  - name: a limit drops metrics
    interval: 1m
    input_series:
      - &up { series: 'up{instance="a:9613"}', values: 1x4 0 1x23 0 1x38 }
      - &info
        series: packetboat_node_info{instance="a:9613", mesh="acme", node="edge", kind="agent"}
        values: 1x4 stale 1x23 stale 1x38
      - series: packetboat_dropped_metrics_total{instance="a:9613", to="eu", reason="spool_limit"}
        values: 7x4 stale 7x3 7+60x19 stale 1267+60x8 1747x29
    promql_expr_test:
      - { eval_time: 9m, expr: &firing 'count by (alertname, node) (ALERTS{alertstate="firing"})' }
      - eval_time: 30m
        expr: *firing
        exp_samples: [{ labels: '{alertname="PacketboatLosesMetrics", node="edge"}', value: 1 }]
      - { eval_time: 69m, expr: *firing }

  - name: a spool will be full in 2 hours
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_spool_full_seconds{instance="a:9613"}
        values: 999999999x4 stale 999999999x3 7200x19 stale 7200x8 999999999x29
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="PacketboatSpoolFullIn4Hours", node="edge"}', value: 1 }
          - { labels: '{alertname="PacketboatSpoolFullIn12Hours", node="edge"}', value: 1 }
      - { eval_time: 69m, expr: *firing }

  - name: a spool will be full in 10 hours
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_spool_full_seconds{instance="a:9613"}
        values: 999999999x4 stale 999999999x3 36000x19 stale 36000x8 999999999x29
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples: [{ labels: '{alertname="PacketboatSpoolFullIn12Hours", node="edge"}', value: 1 }]
      - { eval_time: 69m, expr: *firing }

  - name: a spool is too small
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_spool_capacity_seconds{instance="a:9613"}
        values: 240x4 stale 240x23 stale 240x8 86400x29
      - series: packetboat_spool_capacity_low{instance="a:9613"}
        values: 0x4 stale 0x3 1x19 stale 1x8 0x29
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples: [{ labels: '{alertname="PacketboatSpoolTooSmall", node="edge"}', value: 1 }]
      - { eval_time: 69m, expr: *firing }

  - name: an alert does not resolve while its node is cut off
    interval: 1m
    input_series:
      - { series: 'up{instance="a:9613", mesh="acme", packetboat_node="edge"}', values: 1x9 0x29 1x29 }
      - { series: 'packetboat_spool_capacity_seconds{instance="a:9613"}', values: 240x9 stale _x28 86400x29 }
      - { series: 'packetboat_spool_capacity_low{instance="a:9613"}', values: 1x9 stale _x28 0x29 }
      - { series: 'up{instance="c:9613", mesh="acme", packetboat_node="c"}', values: 1x69 }
      - { series: 'packetboat_node_version_info{instance="c:9613", node="dmz"}', values: 1x12 stale _x25 1x29 }
      - series: packetboat_node_problem{instance="c:9613", node="dmz", severity="warning", subject="spool", kind="spool_too_small"}
        values: 1x12 stale
      - series: packetboat_site_state{instance="c:9613", mesh="acme", database="db", origin="dmz", state="stalled", blocked_at="dmz"}
        values: _x12 1x27 stale
    promql_expr_test:
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="PacketboatSpoolTooSmall", node="edge"}', value: 1 }
          - { labels: '{alertname="PacketboatDown", node="edge"}', value: 1 }
          - { labels: '{alertname="PacketboatAgentTellsProblem", node="dmz"}', value: 1 }
          - { labels: '{alertname="PacketboatDataLate", node="dmz"}', value: 1 }
      - { eval_time: 69m, expr: *firing }

  - name: a local copy that is down and drops metrics only causes warnings
    interval: 1m
    input_series:
      - *up
      - *info
      - { series: 'packetboat_link_copy_info{instance="a:9613", to="local", database="copy"}', values: 1x69 }
      - { series: 'packetboat_link_database_info{instance="a:9613", to="local", database="copy"}', values: 1x69 }
      - { series: 'packetboat_link_up{instance="a:9613", to="local"}', values: 1x9 0x29 1x29 }
      - { series: 'packetboat_dropped_metrics_total{instance="a:9613", to="local", reason="link_limit"}', values: 0x19 0+60x19 1140x29 }
      - series: packetboat_site_state{instance="a:9613", mesh="acme", database="copy", origin="edge", state="behind", blocked_at="edge"}
        values: _x12 1x27 stale
      - { series: 'packetboat_site_catch_up_seconds{instance="a:9613", mesh="acme", database="copy", origin="edge"}', values: 600x69 }
    promql_expr_test:
      - eval_time: 30m
        expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        exp_samples:
          - { labels: '{alertname="PacketboatLinkDown", severity="warning"}', value: 1 }
          - { labels: '{alertname="PacketboatLosesMetrics", severity="warning"}', value: 1 }
      - { eval_time: 69m, expr: *firing }

  - name: only a countdown that passes 4 hours or ends notifies again, unless the agent is scraped
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_estimated_spool_full_seconds{instance="a:9613", mesh="acme", origin="large"}
        values: _x10 15420-60x19 stale 14160-60x8 stale
      - series: packetboat_estimated_spool_full_seconds{instance="a:9613", mesh="acme", origin="medium"}
        values: _x10 7200-60x19 stale 5940-60x8 stale
      - series: packetboat_estimated_spool_full_seconds{instance="a:9613", mesh="acme", origin="small"}
        values: _x10 540-60x9 0x9 stale 0x8 stale
      - series: packetboat_estimated_spool_full_seconds{instance="a:9613", mesh="acme", origin="edge"}
        values: _x10 0x19 stale 0x8 stale
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="PacketboatSpoolEstimatedFullIn4Hours", node="large"}', value: 1 }
          - { labels: '{alertname="PacketboatSpoolEstimatedFull", node="small"}', value: 1 }
      - { eval_time: 69m, expr: *firing }

  - name: a site that was cut off during a database outage does not fire again after the repair
    interval: 1m
    input_series:
      - { series: 'up{instance="c:9613", mesh="acme", packetboat_node="c"}', values: 1x69 }
      - { series: 'packetboat_link_database_info{instance="c:9613", to="c", database="db"}', values: 1x69 }
      - { series: 'packetboat_link_up{instance="c:9613", to="c"}', values: 1x9 0x9 1x49 }
      - { series: 'up{instance="sa:9613", mesh="acme", packetboat_node="sa"}', values: 1x9 0x29 1x29 }
      - series: packetboat_site_state{instance="c:9613", mesh="acme", database="db", origin="sa", state="behind", blocked_at="c"}
        values: _x12 1x10 stale
      - series: packetboat_site_state{instance="c:9613", mesh="acme", database="db", origin="sa", state="stalled", blocked_at="sa"}
        values: _x23 1x17 stale
      - series: packetboat_site_state{instance="c:9613", mesh="acme", database="db", origin="sa", state="current"}
        values: 1x11 stale _x28 1x28
    promql_expr_test:
      - eval_time: 69m
        expr: group by (alertname, node) (last_over_time(ALERTS{alertstate="firing", node="sa"}[69m]))
        exp_samples: [{ labels: '{alertname="PacketboatDown", node="sa"}', value: 1 }]
      - { eval_time: 69m, expr: *firing }

  - name: an old alert about another link does not hide a stall after a database outage
    interval: 1m
    input_series:
      - { series: 'up{instance="c:9613", mesh="acme", packetboat_node="c"}', values: 1x39 }
      - { series: 'packetboat_link_database_info{instance="c:9613", to="c", database="db"}', values: 1x39 }
      - { series: 'packetboat_link_up{instance="c:9613", to="c"}', values: 1x9 0x9 1x19 }
      - { series: 'up{instance="sa:9613", mesh="acme", packetboat_node="sa"}', values: 1x39 }
      - { series: 'packetboat_link_up{instance="sa:9613", to="archive"}', values: 0x39 }
      - series: packetboat_site_state{instance="c:9613", mesh="acme", database="db", origin="sa", state="behind", blocked_at="c"}
        values: _x12 1x10 stale
      - series: packetboat_site_state{instance="c:9613", mesh="acme", database="db", origin="sa", state="stalled", blocked_at="sa"}
        values: _x23 1x16
    promql_expr_test:
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="PacketboatLinkDown", node="sa"}', value: 1 }
          - { labels: '{alertname="PacketboatDataLate", node="sa"}', value: 1 }

  - name: other programs fill the disk
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_disk_room_bytes{instance="a:9613"}
        values: 9000000000x4 stale 9000000000x3 100000000x19 stale 100000000x8 9000000000x29
      - series: packetboat_spool_limit_bytes{instance="a:9613"}
        values: 4000000000x4 stale 4000000000x3 4000000000x19 stale 4000000000x8 4000000000x29
      - series: packetboat_spool_disk_bytes{instance="a:9613"}
        values: 1000000x4 stale 1000000x3 1000000x19 stale 1000000x8 1000000x29
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples: [{ labels: '{alertname="PacketboatDiskNearlyFull", node="edge"}', value: 1 }]
      - { eval_time: 69m, expr: *firing }

  - name: an agent dies
    interval: 1m
    input_series:
      - series: up{instance="a:9613"}
        values: 1x4 0 1x3 0x29 1x29
      - series: packetboat_node_info{instance="a:9613", mesh="acme", node="edge", kind="agent"}
        values: 1x4 stale 1x3 stale _x28 1x29
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples: [{ labels: '{alertname="PacketboatDown", node="edge"}', value: 1 }]
      - { eval_time: 69m, expr: *firing }

  - name: an agent that Prometheus cannot reach dies
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_node_last_seen_timestamp_seconds{instance="a:9613", node="dmz"}
        values: 0+60x4 stale 360+60x3 540x19 stale 540x8 2400+60x29
      # An agent of the same name lives in another mesh.
      - { series: 'packetboat_node_info{instance="b:9613", mesh="staging", node="edge", kind="agent"}', values: 1x69 }
      - { series: 'packetboat_node_last_seen_timestamp_seconds{instance="b:9613", node="dmz"}', values: 0+60x69 }
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples: [{ labels: '{alertname="PacketboatAgentSilent", node="dmz"}', value: 1 }]
      - { eval_time: 69m, expr: *firing }

  - name: a hub dies, and its senders are well
    interval: 1m
    input_series:
      - { series: 'up{instance="a:9613"}', values: 1x8 0x20 }
      - series: packetboat_node_info{instance="a:9613", mesh="acme", node="edge", kind="agent"}
        values: 1x8 stale
      # The last contact was nearly a minute before the last scrape.
      - series: packetboat_node_last_seen_timestamp_seconds{instance="a:9613", node="dmz"}
        values: -59+60x8 stale
    promql_expr_test:
      - { eval_time: 29m, expr: 'count(last_over_time(ALERTS{alertname="PacketboatAgentSilent", alertstate="firing"}[29m]))' }

  - name: a link is cut
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_link_up{instance="a:9613", to="eu"}
        values: 1x4 stale 1x3 0x19 stale 0x8 1x29
      - series: packetboat_link_stalled{instance="a:9613", to="eu"}
        values: 0x4 stale 0x3 0x19 stale 0x8 0x29
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples: [{ labels: '{alertname="PacketboatLinkDown", node="edge"}', value: 1 }]
      - { eval_time: 69m, expr: *firing }

  - name: a next hop freezes, or the way to it swallows packets
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_link_up{instance="a:9613", to="eu"}
        values: 1x4 stale 1x3 0x19 stale 0x8 1x29
      - series: packetboat_link_stalled{instance="a:9613", to="eu"}
        values: 0x4 stale 0x3 1x19 stale 1x8 0x29
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples: [{ labels: '{alertname="PacketboatLinkStalled", node="edge"}', value: 1 }]
      - { eval_time: 69m, expr: *firing }

  - name: Graphite is slower than the metrics come
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_backlog_oldest_age_seconds{instance="a:9613", to="eu"}
        values: 0x4 stale 0x3 900x19 stale 900x8 0x29
      - series: packetboat_drain_seconds{instance="a:9613", to="eu"}
        values: 0x4 stale 0x3 999999999x19 stale 999999999x8 0x29
      - series: packetboat_link_up{instance="a:9613", to="eu"}
        values: 1x4 stale 1x3 1x19 stale 1x8 1x29
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples: [{ labels: '{alertname="PacketboatNextHopSlow", node="edge"}', value: 1 }]
      - { eval_time: 69m, expr: *firing }

  - name: a slow Graphite keeps a consumer waiting
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_link_up{instance="a:9613", to="graphite"}
        values: 1x69
      - series: packetboat_oldest_in_flight_seconds{instance="a:9613", to="graphite"}
        values: 1x4 stale 1x3 30x19 stale 30x8 1x29
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples: [{ labels: '{alertname="PacketboatNextHopSlow", node="edge"}', value: 1 }]
      - { eval_time: 69m, expr: *firing }

  - name: a slow Graphite limits a consumer, and an agent catches up with one
    interval: 1m
    input_series:
      - *up
      - *info
      - { series: 'packetboat_link_up{instance="a:9613", to="graphite"}', values: 1x69 }
      - { series: 'packetboat_link_slow{instance="a:9613", to="graphite"}', values: 0x4 stale 0x3 1x19 stale 1x8 0x29 }
      - { series: 'packetboat_link_up{instance="a:9613", to="eu"}', values: 1x69 }
      - { series: 'packetboat_link_slow{instance="a:9613", to="eu"}', values: 1x69 }
      - { series: 'packetboat_backlog_oldest_age_seconds{instance="a:9613", to="eu"}', values: 30x69 }
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples: [{ labels: '{alertname="PacketboatNextHopSlow", node="edge"}', value: 1 }]
      - { eval_time: 69m, expr: *firing }

  - name: a paced backlog raises no alert while it waits for carbon's cache
    interval: 1m
    input_series:
      - *up
      - *info
      - { series: 'packetboat_link_up{instance="a:9613", to="eu"}', values: 1x69 }
      - { series: 'packetboat_link_paced{instance="a:9613", to="eu"}', values: 1x29 0x39 }
      - { series: 'packetboat_drain_seconds{instance="a:9613", to="eu"}', values: 100000x69 }
      - { series: 'packetboat_backlog_oldest_age_seconds{instance="a:9613", to="eu"}', values: 600x69 }
    promql_expr_test:
      - { eval_time: 29m, expr: *firing }
      - eval_time: 69m
        expr: *firing
        exp_samples: [{ labels: '{alertname="PacketboatNextHopSlow", node="edge"}', value: 1 }]

  - name: a collecting agent pages for a dead broker after two minutes, like a consumer
    interval: 1m
    input_series:
      - *up
      - *info
      - { series: 'packetboat_link_database_info{instance="a:9613", to="graphite", database="db"}', values: 1x69 }
      - { series: 'packetboat_link_up{instance="a:9613", to="graphite"}', values: 1x69 }
      - { series: 'packetboat_link_source_info{instance="a:9613", to="mq"}', values: 1x69 }
      - { series: 'packetboat_link_up{instance="a:9613", to="mq"}', values: 1x9 0x29 1x29 }
      - { series: 'packetboat_link_paused{instance="a:9613", to="mq"}', values: 0x69 }
      - { series: 'packetboat_next_hop_failing{instance="a:9613", to="mq", next_hop="mq"}', values: 0x9 1x29 0x29 }
    promql_expr_test:
      - { eval_time: 11m, expr: *firing }
      - eval_time: 12m
        expr: count by (alertname, at_fault) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="PacketboatDatabaseUnreached", at_fault="mq"}', value: 1 }]
      - { eval_time: 69m, expr: *firing }

  - name: metrics wait in a broker
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_delivery_age_seconds_count{instance="a:9613", to="eu"}
        values: 0+60x4 stale 360+60x23 stale 1860+60x38
      - series: packetboat_delivery_age_seconds_bucket{instance="a:9613", to="eu", le="60"}
        values: 0+60x4 stale 360+60x3 540x19 stale 540x8 600+60x29
      # A healthy link, as Prometheus 3 stores it.
      - { series: 'packetboat_delivery_age_seconds_count{instance="a:9613", to="us"}', values: 0+60x69 }
      - { series: 'packetboat_delivery_age_seconds_bucket{instance="a:9613", to="us", le="60.0"}', values: 0+60x69 }
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples: [{ labels: '{alertname="PacketboatArrivesLate", node="edge"}', value: 1 }]
      - { eval_time: 69m, expr: *firing }

  - name: a link was renamed
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_orphaned_metrics{instance="a:9613", to="eu"}
        values: 0x4 stale 0x3 1234x19 stale 1234x8 0x29
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples: [{ labels: '{alertname="PacketboatOrphanedBacklog", node="edge"}', value: 1 }]
      - { eval_time: 69m, expr: *firing }

  - name: a next hop refuses batches by name
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_set_aside_metrics{instance="a:9613", to="eu"}
        values: 0x4 stale 0x3 1234x19 stale 1234x8 0x29
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples: [{ labels: '{alertname="PacketboatBatchesSetAside", node="edge"}', value: 1 }]
      - { eval_time: 69m, expr: *firing }

  - name: producers stop
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_accepted_metrics_total{instance="a:9613", input="remote_write"}
        values: 0+60x4 stale 360+60x3 540x19 stale 540x8 600+60x29
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples: [{ labels: '{alertname="PacketboatInputSilent", node="edge"}', value: 1 }]
      - { eval_time: 69m, expr: *firing }

  - name: a producer sends garbage
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_rejected_metrics_total{instance="a:9613", input="graphite", reason="value"}
        values: 7x4 stale 7x3 7+60x19 stale 1267+60x8 1747x29
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples: [{ labels: '{alertname="PacketboatLinesRefused", node="edge"}', value: 1 }]
      - { eval_time: 69m, expr: *firing }

  - name: a client has a wrong passcode
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_refused_logins_total{instance="a:9613"}
        values: 7x4 stale 7x3 7+60x19 stale 1267+60x8 1747x29
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples: [{ labels: '{alertname="PacketboatLoginsRefused", node="edge"}', value: 1 }]
      - { eval_time: 69m, expr: *firing }

  - name: a munin-node does not answer
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_poll_up{instance="a:9613", target="web1:4949"}
        values: 1x4 stale 1x3 0x19 stale 0x8 1x29
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples: [{ labels: '{alertname="PacketboatPollFails", node="edge"}', value: 1 }]
      - { eval_time: 69m, expr: *firing }

  - name: a certificate is about to expire
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_certificate_expiry_seconds{instance="a:9613", file="eu.pem"}
        values: 2592000x4 stale 2592000x3 604800x19 stale 604800x8 2592000x29
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples: [{ labels: '{alertname="PacketboatCertificateExpires", node="edge"}', value: 1 }]
      - { eval_time: 69m, expr: *firing }

  - name: a new certificate does not fit its key
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_certificate_stale{instance="a:9613", file="eu.pem"}
        values: 0x4 stale 0x3 1x19 stale 1x8 0x29
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples: [{ labels: '{alertname="PacketboatCertificateStale", node="edge"}', value: 1 }]
      - { eval_time: 69m, expr: *firing }

  - name: a new topology has a fault
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_topology_stale{instance="a:9613"}
        values: 0x4 stale 0x3 1x19 stale 1x8 0x29
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples: [{ labels: '{alertname="PacketboatTopologyStale", node="edge"}', value: 1 }]
      - { eval_time: 69m, expr: *firing }

  - name: the clock of a host is two hours behind, so its neighbours seem ahead
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_clock_timestamp_seconds{instance="a:9613"}
        values: 0+60x4 stale 360+60x3 -6600+60x19 stale -5340+60x8 2400+60x29
      - series: packetboat_node_clock_ahead_seconds{instance="a:9613", node="dmz"}
        values: 0x4 stale 0x3 7200x19 stale 7200x8 0x29
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="PacketboatClockWrong", node="edge"}', value: 1 }
      - { eval_time: 69m, expr: *firing }

  - name: the clock of a host that Prometheus cannot reach is two hours ahead
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_clock_timestamp_seconds{instance="a:9613"}
        values: 0+60x4 stale 360+60x23 stale 1860+60x38
      - series: packetboat_node_clock_ahead_seconds{instance="a:9613", node="dmz"}
        values: 0x4 stale 0x3 7200x19 stale 7200x8 0x29
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="PacketboatClockWrong", node="dmz"}', value: 1 }
      - { eval_time: 69m, expr: *firing }

  - name: the hash file of a user is missing, and its client is not to blame
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_locked_out_users{instance="a:9613"}
        values: 0x4 stale 0x3 1x19 stale 1x8 0x29
      - series: packetboat_refused_logins_total{instance="a:9613"}
        values: 7x4 stale 7x3 7+60x19 stale 1267+60x8 1747x29
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="PacketboatUserLockedOut", node="edge"}', value: 1 }
      - { eval_time: 69m, expr: *firing }

  # Routine work. These tests have courses of their own.
  - name: a neighbour is renamed, and a dead link is removed
    interval: 1m
    input_series:
      - &always_up { series: 'up{instance="a:9613"}', values: 1x300 }
      - &named { series: 'packetboat_node_info{instance="a:9613", node="edge"}', values: 1x300 }
      - { series: 'packetboat_node_last_seen_timestamp_seconds{instance="a:9613", node="old"}', values: 0+60x9 540x2 stale }
      - { series: 'packetboat_node_last_seen_timestamp_seconds{instance="a:9613", node="new"}', values: _x13 780+60x50 }
      - { series: 'packetboat_link_up{instance="a:9613", to="old"}', values: 1x9 0x2 stale }
    promql_expr_test:
      - { eval_time: 1h, expr: &ever_fired 'count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[5h]))' }

  - name: somebody tries `emit` twice
    interval: 1m
    input_series:
      - *always_up
      - *named
      - { series: 'packetboat_accepted_metrics_total{instance="a:9613", input="stomp"}', values: 0x5 1x7 2x60 }
    promql_expr_test: [{ eval_time: 1h, expr: *ever_fired }]

  - name: a link is paused and an agent is drained, and then both are forgotten
    interval: 1m
    input_series:
      - *always_up
      - *named
      - { series: 'packetboat_link_up{instance="a:9613", to="hub"}', values: 1x19 0x280 }
      - { series: 'packetboat_link_paused{instance="a:9613", to="hub"}', values: 0x19 1x280 }
      - { series: 'packetboat_draining{instance="a:9613"}', values: 0x19 1x280 }
      - { series: 'packetboat_accepted_metrics_total{instance="a:9613", input="stomp"}', values: 0+60x19 1140x280 }
      - { series: 'packetboat_node_last_seen_timestamp_seconds{instance="hub:9613", node="edge"}', values: 0+60x19 1140x280 }
    promql_expr_test:
      - { eval_time: 4h, expr: *ever_fired }
      - { eval_time: 5h, expr: *ever_fired, exp_samples: [{ labels: '{alertname="PacketboatPauseForgotten"}', value: 2 }] }

  # The names of nodes. These tests have courses of their own.
  - name: a node is renamed and then dies
    interval: 1m
    input_series:
      - { series: 'up{instance="a:9613"}', values: 1x9 0x20 }
      - { series: 'packetboat_node_info{instance="a:9613", mesh="acme", node="old"}', values: 1x4 stale }
      - { series: 'packetboat_node_info{instance="a:9613", mesh="acme", node="us-east"}', values: _x5 1x4 stale }
    alert_rule_test:
      - eval_time: 30m
        alertname: PacketboatDown
        exp_alerts:
          - exp_labels: { severity: critical, instance: "a:9613", mesh: acme, node: us-east, at_fault: us-east }
            exp_annotations:
              summary: us-east is not responding.
              description: Prometheus cannot reach us-east at a:9613. If the process is down, it is not accepting metrics.
              runbook_url: file:///usr/share/doc/packetboat/docs/runbook.md#packetboatdown
              dashboard_url: ""

  - name: an alert quotes the largest backlog over the databases, where a measurement overrules an estimate
    interval: 1m
    input_series:
      - { series: 'up{instance="a:9613", mesh="acme", packetboat_node="us"}', values: 0x5 }
      - { series: 'packetboat_site_backlog_metrics{instance="c1", mesh="acme", origin="us", database="eu", source="measured"}', values: 10x5 }
      - { series: 'packetboat_site_backlog_metrics{instance="c2", mesh="acme", origin="us", database="eu", source="estimated"}', values: 900x5 }
      - { series: 'packetboat_site_backlog_metrics{instance="c3", mesh="acme", origin="us", database="dr", source="estimated"}', values: 500x5 }
      - { series: 'packetboat_site_backlog_metrics{instance="c4", mesh="acme", origin="us", database="dr", source="estimated"}', values: 490x5 }
      - { series: 'packetboat_site_backlog_metrics{instance="c5", mesh="acme", origin="us", database="dr", route="mq2", source="estimated"}', values: 30x5 }
    alert_rule_test:
      - eval_time: 5m
        alertname: PacketboatDown
        exp_alerts:
          - exp_labels: { severity: critical, instance: "a:9613", mesh: acme, node: us, packetboat_node: us, at_fault: us }
            exp_annotations:
              summary: us is not responding.
              description: >-
                Prometheus cannot reach us at a:9613. If the process is down, it is not accepting metrics.
                Backlog: 530 metrics (estimated, if the agent is running).
              runbook_url: file:///usr/share/doc/packetboat/docs/runbook.md#packetboatdown
              dashboard_url: ""

  - name: a site sets its own runbook and Grafana URLs
    interval: 1m
    input_series:
      - { series: 'up{instance="a:9613", mesh="acme", packetboat_node="us-east"}', values: 0x5 }
      - { series: 'packetboat:runbook:info{url="https://wiki.example.net/runbook"}', values: 1x5 }
      - { series: 'packetboat:grafana:info{url="https://dashboards.example.net"}', values: 1x5 }
    alert_rule_test:
      - eval_time: 5m
        alertname: PacketboatDown
        exp_alerts:
          - exp_labels: { severity: critical, instance: "a:9613", mesh: acme, node: us-east, packetboat_node: us-east, at_fault: us-east }
            exp_annotations:
              summary: us-east is not responding.
              description: Prometheus cannot reach us-east at a:9613. If the process is down, it is not accepting metrics.
              runbook_url: https://wiki.example.net/runbook#packetboatdown
              dashboard_url: https://dashboards.example.net/d/packetboat-mesh?viewPanel=1

  - name: a listed node has never answered, and neither has another program
    interval: 1m
    input_series:
      - { series: 'up{instance="a:9613", packetboat_node="ap-south", region="ap"}', values: 0x9 stale }
      - { series: 'up{instance="b:9100"}', values: 0x20 }
    promql_expr_test:
      - eval_time: 9m
        expr: count by (alertname, node, region) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="PacketboatDown", node="ap-south", region="ap"}', value: 1 }]
      - { eval_time: 11m, expr: *firing }

  - name: a target has a label `node` of its own
    interval: 1m
    input_series:
      - { series: 'packetboat_node_info{instance="b:9613", node="worker-7", exported_node="edge"}', values: 1x9 }
      - { series: 'packetboat_link_up{instance="b:9613", node="worker-7", to="eu"}', values: 0x9 }
    promql_expr_test:
      - eval_time: 9m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="PacketboatLinkDown", node="edge"}', value: 1 }

  - name: the only way to one database is down, and another database has a second way
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_link_database_info{instance="a:9613", to="g", database="g:2003"}
        values: 1x4 stale 1x23 stale 1x38
      - series: packetboat_link_database_info{instance="a:9613", to="h1", database="h:2003"}
        values: 1x4 stale 1x23 stale 1x38
      - series: packetboat_link_database_info{instance="a:9613", to="h2", database="h:2003"}
        values: 1x4 stale 1x23 stale 1x38
      - series: packetboat_link_up{instance="a:9613", to="g"}
        values: 1x4 stale 1x3 0x19 stale 0x8 1x29
      - series: packetboat_link_up{instance="a:9613", to="h1"}
        values: 1x4 stale 1x3 0x19 stale 0x8 1x29
      - series: packetboat_link_up{instance="a:9613", to="h2"}
        values: 1x4 stale 1x23 stale 1x38
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="PacketboatDatabaseUnreached", node="edge"}', value: 1 }
          - { labels: '{alertname="PacketboatLinkDown", node="edge"}', value: 2 }
      - { eval_time: 69m, expr: *firing }

  - name: a host in a DMZ tells of a problem, and so does a node that is scraped
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_node_problem{instance="a:9613", node="dmz", severity="critical", subject="spool"}
        values: _x10 1x19 stale 1x8 stale
      - series: packetboat_node_problem{instance="a:9613", node="edge", severity="critical", subject="spool"}
        values: _x10 1x19 stale 1x8 stale
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="PacketboatAgentTellsProblem", node="dmz"}', value: 1 }
      - { eval_time: 69m, expr: *firing }

  - name: one producer stops, one has wrong times, and one floods
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_client_stopped_seconds{instance="a:9613", client="web1"}
        values: _x10 600x19 stale 600x8 stale
      - series: packetboat_client_timestamps_ahead_seconds{instance="a:9613", client="web2"}
        values: _x10 -7200x19 stale -7200x8 stale
      - series: packetboat_client_new_series{instance="a:9613", client="web3", growing="app.user."}
        values: 200x4 stale 200x3 100000x19 stale 100000x8 200x29
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="PacketboatProducerStopped", node="edge"}', value: 1 }
          - { labels: '{alertname="PacketboatTimestampsOff", node="edge"}', value: 1 }
          - { labels: '{alertname="PacketboatNewSeriesFlood", node="edge"}', value: 1 }
      - { eval_time: 69m, expr: *firing }

  - name: many producers flood together, and a nightly job stops as expected
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_fleet_new_series{instance="a:9613", growing="app."}
        values: _x10 200000x19 stale 200000x8 stale
      - series: packetboat_known_series_full{instance="a:9613"}
        values: 0x4 stale 0x3 1x19 stale 1x8 0x29
      - series: packetboat_accepted_metrics_total{instance="a:9613", input="post"}
        values: 0+100x14 1400x54
      - series: packetboat_input_silence_expected{instance="a:9613", input="post"}
        values: 1x4 stale 1x23 stale 1x38
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="PacketboatNewSeriesFlood", node="edge"}', value: 1 }
          - { labels: '{alertname="PacketboatSeriesUntracked", node="edge"}', value: 1 }
      - { eval_time: 69m, expr: *firing }

  - name: an aggregate gets late points
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_aggregate_skipped_points_total{instance="a:9613", reason="late"}
        values: 0x4 stale 0x3 0+10x19 stale 200+10x8 280x29
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="PacketboatAggregateIncomplete", node="edge"}', value: 1 }
      - { eval_time: 69m, expr: *firing }

  - name: a host in a DMZ runs another topology
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_topology_info{instance="a:9613", topology="aa"}
        values: 1x4 stale 1x23 stale 1x38
      - series: packetboat_node_version_info{instance="a:9613", node="us", topology="aa"}
        values: 1x4 stale 1x23 stale 1x38
      - series: packetboat_node_version_info{instance="a:9613", node="dmz", topology="aa"}
        values: 1x4 stale 1x3 stale _x29 1x29
      - series: packetboat_node_version_info{instance="a:9613", node="dmz", topology="bb"}
        values: _x10 1x19 stale 1x8 stale
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="PacketboatTopologiesDiffer", node="dmz"}', value: 1 }
      - { eval_time: 69m, expr: *firing }

  - name: a distant target is silent, and another one only late
    interval: 1m
    input_series:
      - series: up{instance="web1", packetboat_origin="us"}
        values: 1x9 0x19 _x10 1x29
      - series: up{instance="web2", packetboat_origin="asia"}
        values: 1x9 _x30 1x29
      - series: packetboat_complete_until_timestamp_seconds{instance="a:9613", origin="us", database="db"}
        values: 0+60x4 stale 360+60x23 stale 1860+60x38
      - series: packetboat_complete_writers{instance="a:9613", origin="us", database="db"}
        values: 1x4 stale 1x23 stale 1x38
      # One of the two writers of this site is away with a part of its metrics.
      - series: packetboat_complete_until_timestamp_seconds{instance="a:9613", origin="asia", database="db"}
        values: 0+60x69
      - series: packetboat_complete_writers{instance="a:9613", origin="asia", database="db"}
        values: 2x69
      - series: packetboat_complete_until_timestamp_seconds{instance="b:9613", origin="asia", database="db"}
        values: 0+60x9 stale _x29 2400+60x29
      - series: packetboat_complete_writers{instance="b:9613", origin="asia", database="db"}
        values: 2x9 stale _x29 2x29
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="PacketboatDistantTargetSilent", node="us"}', value: 1 }
      - eval_time: 30m
        expr: max by (origin) (mesh_origin_database:packetboat_complete_until:timestamp{origin="asia"})
        exp_samples:
          - { labels: '{origin="asia"}', value: 540 }
      - { eval_time: 69m, expr: *firing }

  - name: a site stalls, and an unrelated alert does not hide it
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_site_state{instance="a:9613", mesh="acme", database="db", origin="us", state="stalled", blocked_at="us"}
        values: _x10 1x19 stale 1x8 stale
      - series: packetboat_certificate_stale{instance="a:9613"}
        values: 0x9 1x29 0x29
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="PacketboatDataLate", node="us"}', value: 1 }
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="PacketboatDataLate", node="us"}', value: 1 }
          - { labels: '{alertname="PacketboatCertificateStale", node="edge"}', value: 1 }
      - { eval_time: 40m, expr: *firing }

  - name: a consumer that restarts keeps only the last state of each site
    interval: 15s
    input_series:
      - series: up{instance="a:9613"}
        values: 1x39 0x4
      - series: packetboat_site_state{instance="a:9613", mesh="acme", database="db", origin="sa", state="stalled", blocked_at="sa"}
        values: 1x39 stale
      - series: packetboat_site_state{instance="a:9613", mesh="acme", database="db", origin="us", state="stalled", blocked_at="us"}
        values: 1x38 stale
      - series: packetboat_site_state{instance="a:9613", mesh="acme", database="db", origin="us", state="current"}
        values: _x39 1 stale
    promql_expr_test:
      - eval_time: 11m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="PacketboatDataLate", node="sa"}', value: 1 }

  - name: a dead consumer explains only the sites that wait for it
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_site_state{instance="a:9613", mesh="acme", database="db", origin="us", state="stalled", blocked_at="c2"}
        values: _x10 1x19 stale 1x8 stale
      - series: packetboat_site_state{instance="a:9613", mesh="acme", database="db", origin="sa", state="stalled", blocked_at="sa"}
        values: _x10 1x19 stale 1x8 stale
      - series: up{instance="c2:9613", mesh="acme", packetboat_node="c2"}
        values: 1x9 0x29 1x29
      - series: up{instance="sa:9613", mesh="acme", packetboat_node="sa"}
        values: 1x9 0x29 1x29
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="PacketboatDown", node="c2"}', value: 1 }
          - { labels: '{alertname="PacketboatDown", node="sa"}', value: 1 }
          - { labels: '{alertname="PacketboatDataLate", node="sa"}', value: 1 }
      - { eval_time: 69m, expr: *firing }

  - name: a pause explains only the sites that wait for it
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_site_state{instance="a:9613", mesh="acme", database="db", origin="us", state="stalled", blocked_at="edge"}
        values: _x10 1x19 stale 1x8 stale
      - series: packetboat_site_state{instance="a:9613", mesh="acme", database="db", origin="sa", state="stalled", blocked_at="sa"}
        values: _x10 1x19 stale 1x8 stale
      - series: packetboat_link_paused{instance="a:9613", to="db"}
        values: 1x69
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="PacketboatDataLate", node="sa"}', value: 1 }
      - { eval_time: 69m, expr: *firing }

  - name: a pause of another link hides no site
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_site_state{instance="c:9613", mesh="acme", database="db", origin="us", state="stalled", blocked_at="edge", blocked_link="local"}
        values: 1x9
      - series: packetboat_site_state{instance="c:9613", mesh="acme", database="db", origin="sa", state="stalled", blocked_at="edge", blocked_link="eu"}
        values: 1x9
      - series: packetboat_link_paused{instance="a:9613", to="local"}
        values: 1x9
    promql_expr_test:
      - eval_time: 9m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="PacketboatDataLate", node="sa"}', value: 1 }

  - name: a site catches up
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_site_state{instance="a:9613", mesh="acme", database="db", origin="us", state="behind", blocked_at="us"}
        values: _x10 1x19 stale 1x8 stale
      - series: packetboat_site_catch_up_seconds{instance="a:9613", mesh="acme", database="db", origin="us"}
        values: 0x9 600x19 stale 600x8 0x29
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="PacketboatSiteBehind", node="us"}', value: 1 }
      - { eval_time: 69m, expr: *firing }

  - name: carbon drops new series
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_carbon_dropped_since_timestamp_seconds{instance="a:9613", address="web:80", counter="droppedCreates"}
        values: _ _ 60x2 stale 60x3 stale
    promql_expr_test:
      - { eval_time: 1m, expr: *firing }
      - eval_time: 5m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="PacketboatCarbonDropping", node="edge"}', value: 1 }
      - { eval_time: 12m, expr: *firing }

  - name: carbon is down behind a relay
    interval: 1m
    input_series:
      - *up
      - *info
      - { series: 'packetboat_link_up{instance="a:9613", to="out"}', values: 1x69 }
      - { series: 'packetboat_link_database_info{instance="a:9613", to="out", database="relay:2003"}', values: 1x69 }
      - { series: 'packetboat_carbon_silent{instance="a:9613", database="relay:2003"}', values: _x10 1x29 stale }
      - { series: 'packetboat_carbon_counters_missing{instance="a:9613", address="web:80"}', values: 0x9 1x29 0x29 }
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples: [{ labels: '{alertname="PacketboatDatabaseUnreached", node="edge"}', value: 1 }]
      - { eval_time: 69m, expr: *firing }

  - name: carbon stops writing its counters
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_carbon_counters_missing{instance="a:9613", address="web:80"}
        values: 0 0 1x2 stale 1x3 0x5
    promql_expr_test:
      - { eval_time: 1m, expr: *firing }
      - eval_time: 5m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="PacketboatCarbonCountersMissing", node="edge"}', value: 1 }
      - { eval_time: 12m, expr: *firing }

  - name: carbon has just died, and its counters are already old
    interval: 1m
    input_series:
      - *up
      - *info
      - { series: 'packetboat_carbon_counters_missing{instance="a:9613", address="web:80"}', values: 0x4 1 }
      - { series: 'packetboat_link_up{instance="a:9613", to="graphite"}', values: 1x3 0 0 }
      - { series: 'packetboat_link_database_info{instance="a:9613", to="graphite", database="g:2003"}', values: 1x5 }
    promql_expr_test:
      - { eval_time: 5m, expr: *firing }

  - name: a host is cloned
    interval: 1m
    input_series:
      - series: packetboat_duplicate_agent{instance="a:9613", origin="us"}
        values: 1x15 stale
    promql_expr_test:
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="PacketboatDuplicateAgent", node="us"}', value: 1 }
      - { eval_time: 20m, expr: *firing }

  - name: a spool is replaced
    interval: 1m
    input_series:
      - series: packetboat_unverified_timestamp_seconds{instance="a:9613", origin="us", reason="spool_replaced"}
        values: _x10 530x19 stale 530x38
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="PacketboatDataUnverified", node="us"}', value: 1 }
      - { eval_time: 69m, expr: *firing }

  - name: the broker certificate expires tomorrow
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_next_hop_certificate_expiry_seconds{instance="a:9613", address="mq:61614"}
        values: 9000000x9 86400x19 stale 86400x8 9000000x29
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="PacketboatNextHopCertificateExpires", node="edge"}', value: 1 }
      - { eval_time: 69m, expr: *firing }

  - name: one Graphite of a list is down
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_link_endpoint_down{instance="a:9613", to="db", address="g2:2003"}
        values: _x10 1x19 stale 1x8 stale
      - series: packetboat_link_up{instance="a:9613", to="db"}
        values: 1x29 stale 1x38
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="PacketboatEndpointDown", node="edge"}', value: 1 }
      - { eval_time: 69m, expr: *firing }

  - name: a broker denies access to the reply queue
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_acks_refused{instance="a:9613", broker="eu", direction="receive"}
        values: _x10 1x19 stale 1x8 stale
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="PacketboatAcksRefused", node="edge"}', value: 1 }
      - { eval_time: 69m, expr: *firing }

  - name: one link keeps resending, and another resends once
    interval: 1m
    input_series:
      - *up
      - *info
      - series: packetboat_resent_metrics_total{instance="a:9613", to="eu"}
        values: 0x4 stale 0x3 60+60x19 stale 1320+60x8 1800x29
      - series: packetboat_resent_metrics_total{instance="a:9613", to="us"}
        values: 0x4 stale 0x21 9000x1 stale 9000x38
    promql_expr_test:
      - { eval_time: 9m, expr: *firing }
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="PacketboatKeepsResending", node="edge"}', value: 1 }
      - { eval_time: 69m, expr: *firing }

  - name: the watermark advances while a consumer is down, unless that consumer may store metrics
    interval: 1m
    input_series:
      - series: packetboat_complete_until_timestamp_seconds{instance="a:9613", origin="us", database="graphite"}
        values: 0+60x69
      - series: packetboat_complete_writers{instance="a:9613", origin="us", database="graphite"}
        values: 2x69
      - series: packetboat_complete_writers_needed{instance="a:9613", origin="us", database="graphite"}
        values: 1x69
      - series: packetboat_complete_until_timestamp_seconds{instance="b:9613", origin="us", database="graphite"}
        values: 0+60x9 stale _x29 2390+60x29
      - series: packetboat_complete_writers{instance="b:9613", origin="us", database="graphite"}
        values: 2x9 stale _x29 2x29
      - series: packetboat_complete_writers_needed{instance="b:9613", origin="us", database="graphite"}
        values: 1x9 stale _x29 1x29
      - series: packetboat_complete_until_timestamp_seconds{instance="a:9613", origin="us", database="prometheus"}
        values: 0+60x69
      - series: packetboat_complete_writers{instance="a:9613", origin="us", database="prometheus"}
        values: 2x69
      - series: packetboat_complete_writers_needed{instance="a:9613", origin="us", database="prometheus"}
        values: 2x69
      - series: packetboat_complete_until_timestamp_seconds{instance="b:9613", origin="us", database="prometheus"}
        values: 0+60x9 stale _x29 2390+60x29
      - series: packetboat_complete_writers{instance="b:9613", origin="us", database="prometheus"}
        values: 2x9 stale _x29 2x29
      - series: packetboat_complete_writers_needed{instance="b:9613", origin="us", database="prometheus"}
        values: 2x9 stale _x29 2x29
    promql_expr_test:
      - eval_time: 30m
        expr: max by (database) (mesh_origin_database:packetboat_complete_until:timestamp)
        exp_samples:
          - { labels: '{database="graphite"}', value: 1800 }
          - { labels: '{database="prometheus"}', value: 540 }
      - eval_time: 69m
        expr: max by (database) (mesh_origin_database:packetboat_complete_until:timestamp)
        exp_samples:
          - { labels: '{database="graphite"}', value: 4140 }
          - { labels: '{database="prometheus"}', value: 4130 }

  - name: the clock of the Prometheus host is wrong
    interval: 1m
    input_series:
      - { series: 'packetboat_node_info{instance="a:9613", mesh="acme", node="us"}', values: 1x9 }
      - { series: 'packetboat_node_info{instance="b:9613", mesh="acme", node="sa"}', values: 1x9 }
      - { series: 'packetboat_clock_timestamp_seconds{instance="a:9613"}', values: -600+60x9 }
      - { series: 'packetboat_clock_timestamp_seconds{instance="b:9613"}', values: -601+60x9 }
      - { series: 'packetboat_node_last_seen_timestamp_seconds{instance="a:9613", node="dmz"}', values: -600+60x9 }
    promql_expr_test:
      - eval_time: 9m
        expr: &blamed count by (alertname, at_fault) (ALERTS{alertstate="firing"})
        exp_samples: [{ labels: '{alertname="PacketboatClockWrong", at_fault="prometheus"}', value: 2 }]

  - name: a stalled site keeps its alert when the database fails too
    interval: 1m
    input_series:
      - *up
      - *info
      - { series: 'packetboat_link_database_info{instance="a:9613", to="g", database="db"}', values: 1x20 }
      - { series: 'packetboat_link_up{instance="a:9613", to="g"}', values: 1x9 0x10 }
      - series: packetboat_site_state{instance="a:9613", mesh="acme", database="db", origin="sa", state="stalled", blocked_at="sa"}
        values: 1x20
      - series: packetboat_site_state{instance="a:9613", mesh="acme", database="db", origin="us", state="stalled", blocked_at="us"}
        values: _x12 1x8
      # The outage explains the warning of an agent about its slow link, but not a loss.
      - series: packetboat_node_problem{instance="a:9613", node="asia", severity="warning", subject="link eu", kind="link_slow"}
        values: _x12 1x8
      - series: packetboat_node_problem{instance="a:9613", node="dmz", severity="critical", subject="link eu", kind="data_lost"}
        values: _x12 1x8
    promql_expr_test:
      - eval_time: 20m
        expr: *blamed
        exp_samples:
          - { labels: '{alertname="PacketboatAgentTellsProblem", at_fault="dmz"}', value: 1 }
          - { labels: '{alertname="PacketboatDataLate", at_fault="sa"}', value: 1 }
          - { labels: '{alertname="PacketboatDatabaseUnreached", at_fault="db"}', value: 1 }
          - { labels: '{alertname="PacketboatLinkDown", at_fault="db"}', value: 1 }

  - name: a dead relay is at fault for the links to it
    interval: 1m
    input_series:
      - *up
      - *info
      - { series: 'up{instance="b:9613", mesh="acme", packetboat_node="hub"}', values: 0x15 }
      - { series: 'packetboat_link_up{instance="a:9613", to="hub"}', values: 0x15 }
      - { series: 'packetboat_next_hop_failing{instance="a:9613", to="hub", next_hop="hub"}', values: 1x15 }
    promql_expr_test:
      - eval_time: 15m
        expr: *blamed
        exp_samples:
          - { labels: '{alertname="PacketboatDown", at_fault="hub"}', value: 1 }
          - { labels: '{alertname="PacketboatLinkDown", at_fault="hub"}', value: 1 }

# Unit tests of alerts that last for more than a day. The long evaluation interval keeps them fast.
rule_files: [rules.yaml]
evaluation_interval: 4m
tests:
  - name: a dead node keeps its name, its alert and its severity for more than a day
    interval: 4m
    input_series:
      - { series: 'up{instance="a:9613"}', values: 1 0x375 }
      - { series: 'packetboat_node_info{instance="a:9613", node="edge"}', values: 1 stale }
      - { series: 'up{instance="b:9613"}', values: 1 0x375 }
      - { series: 'packetboat_node_info{instance="b:9613", node="c2"}', values: 1 stale }
      - { series: 'packetboat_complete_writers{instance="b:9613"}', values: 2 stale }
      - { series: 'packetboat_complete_writers_needed{instance="b:9613"}', values: 1 stale }
    promql_expr_test:
      - eval_time: 25h
        expr: count by (alertname, node, severity) (ALERTS{alertstate="firing"})
        exp_samples:
          - { labels: '{alertname="PacketboatDown", node="edge", severity="critical"}', value: 1 }
          - { labels: '{alertname="PacketboatDown", node="c2", severity="warning"}', value: 1 }

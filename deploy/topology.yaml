# yaml-language-server: $schema=/usr/share/packetboat/topology.schema.json
# The topology of a Packetboat mesh. Edit this file, or replace it with `packetboat topology init`.
# After a change: packetboat topology check && systemctl reload packetboat@edge
# More settings: /usr/share/doc/packetboat/topology/examples/catalogue.yaml

mesh: example

brokers:
  eu:
    # CHANGE THIS. This name never resolves, so the agent keeps all metrics in its spool.
    urls: [stomp://mq.example.invalid:61613]

agents:
  edge:
    # Only this host may send. For plaintext from other hosts, listen on 0.0.0.0:2003 and add `open: [graphite]`.
    listen:
      stomp: 127.0.0.1:61613
      graphite: 127.0.0.1:2003 # plaintext, TCP and UDP
      http: 127.0.0.1:9613 # status page and /metrics
    spool:
      dir: /var/lib/packetboat/edge
    forward: { to: eu }

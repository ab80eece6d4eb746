# The smallest mesh: one agent keeps metrics on disk and forwards them to one broker.
#
#   producers --> edge --> mq1.eu.example.net --> any reader of /queue/graphite there
#
# Run it with:  packetboat agent edge -t smallest.yaml
#
# `edge` uses the default listener and spool settings. It accepts STOMP on 127.0.0.1:61613 and Graphite plaintext on
# 127.0.0.1:2003, serves its status on http://127.0.0.1:9613/, and stores up to 4 GiB in /var/lib/packetboat/edge.

mesh: acme

brokers:
  eu:
    urls: [stomp+tls://mq1.eu.example.net]

agents:
  edge:
    forward: { to: eu }

# Pairs of agents for high availability. The mesh keeps working if any one host fails.
#
#   producers --> us-1 or us-2 --> eu-1 or eu-2 --> mq1 or mq2 --> graphite-eu-1, graphite-eu-2 --> carbon
#
# Producers list both agents of their region in their STOMP client's failover list. The agents of a pair do not share a
# disk. If one fails, its backlog stays in its spool until it recovers. Delivery is at-least-once: a batch in flight
# during the failure may be duplicated. Graphite then overwrites it with the same values.

mesh: acme

brokers:
  eu:
    urls: [stomp+tls://mq1.eu.example.net, stomp+tls://mq2.eu.example.net]      # the default port is 61614
    prefer_first: true              # fail back to mq1 as soon as it recovers; the default is to stay on mq2
    login: packetboat
    passcode_file: /etc/packetboat/eu.passcode
    tls: { ca: /etc/packetboat/ca.pem }         # without `tls`, the system CAs are used
    # These headers make RabbitMQ use a replicated quorum queue. Other brokers ignore them.
    headers:
      send: { x-queue-type: quorum }
      subscribe: { x-queue-type: quorum }

agents:
  us-1: &us
    region: us
    host: packetboat-1.us.example.net
    open: true
    listen: { stomp: 0.0.0.0:61613, graphite: 127.0.0.1:2003, http: 127.0.0.1:9613 }
    # The client certificate and trusted CA for outbound connections. The paths are the same on every host.
    tls: { cert: /etc/packetboat/host.pem, key: /etc/packetboat/host.key, ca: /etc/packetboat/ca.pem }
    spool: { max_size: 20GiB }
    forward:
      to: [eu-1, eu-2]              # agents, in failover order
      name: eu                      # the default is the name of the first agent, eu-1
      prefer_first: true            # fail back to eu-1 as soon as it recovers

  us-2:
    <<: *us
    host: packetboat-2.us.example.net

  eu-1: &eu
    region: eu
    host: packetboat-1.eu.example.net
    # Links use the TLS listener of an agent if it has one.
    listen: { stomp+tls: 0.0.0.0:61614, http: 127.0.0.1:9613 }
    tls: { cert: /etc/packetboat/host.pem, key: /etc/packetboat/host.key, client_ca: /etc/packetboat/ca.pem }
    users:
      us-1: { certificate: packetboat-1.us.example.net, send: /queue/graphite, role: node }
      us-2: { certificate: packetboat-2.us.example.net, send: /queue/graphite, role: node }
    spool: { max_size: 20GiB }
    forward: { to: eu }

  eu-2:
    <<: *eu
    host: packetboat-2.eu.example.net

consumers:
  graphite-eu-1: &graphite-eu
    from: eu
    host: consumer-1.eu.example.net
    graphite: [graphite.eu.example.net:2003]    # while Graphite is down, the brokers queue the metrics
    open: true
    listen: { http: 0.0.0.0:9614 }              # the consumers read each other's watermarks here
  graphite-eu-2:
    <<: *graphite-eu
    host: consumer-2.eu.example.net

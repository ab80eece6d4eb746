# Pairs of agents. The mesh keeps working when any one machine is lost.
#
#   producers --> us-1 or us-2 --> eu-1 or eu-2 --> mq1 or mq2 --> graphite-eu-1, graphite-eu-2 --> carbon
#
# Producers name both agents of their region in the failover list of their STOMP client. The two
# agents of a pair share no disk. If one is lost, its backlog waits in its spool until it is back.
# A batch that is in flight at that moment may arrive twice. Graphite then overwrites it with the same values.

mesh: acme

brokers:
  eu:
    urls: [stomp+tls://mq1.eu.example.net, stomp+tls://mq2.eu.example.net]      # the default port is 61614
    prefer_first: true              # return to mq1 as soon as it works again; the default is to stay with mq2
    login: packetboat
    passcode_file: /etc/packetboat/eu.passcode
    tls: { ca: /etc/packetboat/ca.pem }         # without `tls`, the CAs of the system count
    # With these headers, RabbitMQ keeps the queue on several machines. Other brokers ignore them.
    headers:
      send: { x-queue-type: quorum }
      subscribe: { x-queue-type: quorum }

agents:
  us-1: &us
    region: us
    host: packetboat-1.us.example.net
    open: true
    listen: { stomp: 0.0.0.0:61613, graphite: 127.0.0.1:2003, http: 127.0.0.1:9613 }
    # The agent shows this certificate when it connects, and trusts this CA. The paths are the same on every host.
    tls: { cert: /etc/packetboat/host.pem, key: /etc/packetboat/host.key, ca: /etc/packetboat/ca.pem }
    spool: { max_size: 20GiB }
    forward:
      to: [eu-1, eu-2]              # agents, in failover order
      name: eu                      # the default is the name of the first agent, eu-1
      prefer_first: true            # return to eu-1 as soon as it works again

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
    graphite: [graphite.eu.example.net:2003]    # while it is down, the metrics wait at the brokers
    open: true
    listen: { http: 0.0.0.0:9614 }              # the consumers read each other's watermarks here
  graphite-eu-2:
    <<: *graphite-eu
    host: consumer-2.eu.example.net

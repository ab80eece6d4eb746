# Three regions, each with its own agents and Graphite. The global dashboards are in the EU.
#
#   us-east-1, us-east-2 --> broker us --> graphite-us --> carbon (us)
#            `----- world.** ----.
#   eu-central -------------------+--> broker eu --> graphite-eu-1, graphite-eu-2 --> carbon (eu)
#            .----- world.** ----'
#   ap-south --> broker ap --> graphite-ap --> carbon (ap)
#
# Every link has its own backlog. If the connection between the US and the EU fails, nothing is delayed in the US.

mesh: acme

# Top-level keys that start with `x-` are ignored. Use them for YAML anchors with shared settings.
x-agent: &agent
  open: true
  listen: { stomp: 0.0.0.0:61613, graphite: 0.0.0.0:2003, http: 0.0.0.0:9613 } # `http` is for the regional Prometheus

brokers:
  us:
    urls:
      - stomp+tls://mq1.us.example.net
      - stomp+tls://mq2.us.example.net
    login: packetboat
    passcode_file: /etc/packetboat/us.passcode
    headers:                        # a RabbitMQ quorum queue, which survives the loss of a host
      send: { x-queue-type: quorum }
      subscribe: { x-queue-type: quorum }
  eu:
    urls:
      - stomp+tls://mq1.eu.example.net
      - stomp+tls://mq2.eu.example.net
      - "stomp+tls://[2001:db8:e::61]"        # an IPv6 address needs brackets, and YAML needs quotes
    login: packetboat
    passcode_file: /etc/packetboat/eu.passcode
    headers:
      send: { x-queue-type: quorum }
      subscribe: { x-queue-type: quorum }
  ap:
    urls: [stomp+tls://mq1.ap.example.net]
    login: packetboat
    passcode_file: /etc/packetboat/ap.passcode

agents:
  us-east-1: &us-east               # an anchor, so that the second agent can reuse all of this
    <<: *agent
    region: us
    host: packetboat-1.us.example.net
    spool: { max_size: 40GiB }
    forward:
      - to: us                      # metrics that no `match` selects
      - name: world
        to: eu
        match: world.**
        # This broker has a separate user for agents in other regions.
        login: packetboat-us
        passcode_file: /etc/packetboat/eu-from-us.passcode

  us-east-2:
    <<: *us-east                    # the default spool directory contains the agent name
    host: packetboat-2.us.example.net

  eu-central:
    region: eu
    host: packetboat-1.eu.example.net
    open: true
    listen: { stomp: "[::]:61613", graphite: "[::]:2003", http: "[::]:9613" }
    spool: { dir: /srv/packetboat/eu-central, max_size: 40GiB }
    forward: { to: eu }

  ap-south:
    <<: *agent
    region: ap
    host: packetboat-1.ap.example.net
    spool: { max_size: 10GiB, when_full: drop_oldest, commit_interval: 50ms }
    forward:
      - to: ap
      - name: world
        to: eu
        match: [world.**]
        max_size: 4GiB              # this link may use less than half of the spool
        when_full: drop_oldest

consumers:
  graphite-us:
    from: us
    host: graphite.us.example.net
    graphite: [127.0.0.1:2003]
    listen: { http: 127.0.0.1:9614 }

  # Two competing consumers share the queue. Either can handle the load alone.
  graphite-eu-1: &graphite-eu
    from: eu
    host: consumer-1.eu.example.net
    open: true
    graphite: [graphite.eu.example.net:2003]  # the storage backend itself: a carbon-relay would lose lines
    connections: 8
    listen: { http: 0.0.0.0:9614 }
  graphite-eu-2:
    <<: *graphite-eu
    host: consumer-2.eu.example.net

  graphite-ap:
    from: ap
    host: graphite.ap.example.net
    graphite: [127.0.0.1:2003]
    connections: 2
    confirm: kernel                 # this receiver does not respond to a half-close
    listen: { http: 127.0.0.1:9614 }

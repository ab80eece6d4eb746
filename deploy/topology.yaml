# yaml-language-server: $schema=/usr/share/packetboat/topology.schema.json
# The topology of a Packetboat mesh: its agents, brokers and consumers, and the links between them.
# The file describes the whole mesh, so every host can have the same one. Each unit runs the node that it is named after.
#
#   systemctl enable --now packetboat@NAME              the agent NAME of `agents`
#   systemctl enable --now packetboat-consumer@NAME     the consumer NAME of `consumers`
#
# After a change: packetboat topology check && systemctl reload packetboat@NAME
# Next steps: /usr/share/doc/packetboat/docs/install.md. Every key: /usr/share/doc/packetboat/docs/topology.md
#
# A `#` with a blank begins an explanation. A `#` without a blank begins an example: remove the `#` to use it.

# The name of the mesh. Every batch carries it. Nodes accept batches of another mesh and log a warning.
mesh: example

# The default queue. A link or a consumer may name another one.
queue: /queue/graphite

# More queues. Each agent keeps a separate backlog for each queue. Write a list, such as [/queue/billing], or a map with
# limits. When a queue reaches its `max_size`, it refuses new metrics (`refuse`) or drops its oldest (`drop_oldest`).
#queues:
  #/queue/billing: { max_size: 1GiB, when_full: refuse }

# Each agent sends its own figures to Graphite once a minute, as carbon.packetboat.NODE.*, over its links.
#self_metrics: off

# STOMP brokers, such as RabbitMQ, ActiveMQ or Artemis.
brokers:
  eu:
    # CHANGE THIS. The name never resolves. So the link is down, and the agent keeps all metrics in its spool.
    urls: [stomp://mq.example.invalid:61613]

    # Several brokers of one cluster, in failover order. With RabbitMQ, also add the `headers` below:
    #   urls: [stomp://mq1.eu.example.net:61613, stomp://mq2.eu.example.net:61613]

    # The virtual host, by default `/`. RabbitMQ refuses a name that it does not know.
    #vhost: /

    # The login. The first line of the file is the passcode. Each connect reads it again:
    #   install -m 0640 -o root -g packetboat /dev/stdin /etc/packetboat/eu.passcode
    #login: packetboat
    #passcode_file: /etc/packetboat/eu.passcode
    # RabbitMQ's management API, so that the page /mesh shows its queues and alarms:
    #management: { urls: [http://mq.example.invalid:15672], login: watcher, passcode_file: /etc/packetboat/watcher.passcode }

    # Extra headers for each SEND and each SUBSCRIBE. With these, RabbitMQ keeps the queue on several machines:
    #headers: { send: { x-queue-type: quorum }, subscribe: { x-queue-type: quorum } }

    # Return to the first of the `urls` as soon as it accepts connections again. By default a link stays where it is.
    #prefer_first: true

  # TLS: all `urls` begin with stomp+tls://. The default port is 61614. `ca` replaces the CAs of the system. `cert` and
  # `key` are for brokers that ask for a client certificate. All are PEM files. A changed file counts at the next connect.
  #eu-tls:
    #urls: [stomp+tls://mq1.eu.example.net, stomp+tls://mq2.eu.example.net]
    #headers: { send: { x-queue-type: quorum }, subscribe: { x-queue-type: quorum } }
    #tls: { ca: /etc/packetboat/ca.pem, cert: /etc/packetboat/edge.pem, key: /etc/packetboat/edge.key }

agents:
  # The agent of this host. The package enables its unit, packetboat@edge.
  edge:
    # These listeners accept clients on this host only. To accept others, listen on 0.0.0.0 and protect the listener:
    # `users` protect STOMP, and `tls.client_ca` protects TLS listeners. `open: true` allows listeners without protection.
    #open: true
    listen:
      stomp: 127.0.0.1:61613
      graphite: 127.0.0.1:2003 # plaintext, TCP and UDP
      #post: 127.0.0.1:2005 # lines by HTTP POST
      #pickle: 127.0.0.1:2014 # carbon's pickles
      #unix: /run/packetboat/edge.sock # plaintext on a Unix socket, for everybody on this host
      http: 127.0.0.1:9613 # a page for browsers, /metrics /status.json /numbers.json /healthz /readyz
      # The same with TLS.
      #stomp+tls: 0.0.0.0:61614
      #graphite+tls: 0.0.0.0:2004
      #post+tls: 0.0.0.0:2006
      #https: 0.0.0.0:9614

    # `cert` and `key`: the certificate of the TLS listeners, and of this agent when it dials another agent.
    # `client_ca`: clients need a certificate of this CA. STOMP clients may log in with a passcode instead.
    # `ca`: the CA of the nodes that this agent dials, by default those of the system.
    #tls:
      #cert: /etc/packetboat/edge.pem
      #key: /etc/packetboat/edge.key
      #client_ca: /etc/packetboat/ca.pem
      #ca: /etc/packetboat/ca.pem

    # The STOMP users and their rights. Without `users`, every login may do everything.
    #   passcode_hash, passcode_hash_file   the hash, or a file with it. `packetboat passcode` makes one
    #   certificate                         a name in the client's certificate, instead of a passcode
    #   send, subscribe                     the allowed queues, by default none
    #   prefixes                            the allowed beginnings of metric names, by default any
    #   role: node                          for agents and consumers of this file. `node` names the node if the login does not
    #users:
      #web: { passcode_hash_file: /etc/packetboat/web.hash, send: /queue/graphite, prefixes: [web., app.] }
      #ops: { certificate: ops.example.net, subscribe: [/queue/graphite, /queue/billing] }
      #billing: { passcode_hash_file: /etc/packetboat/billing.hash, subscribe: /queue/billing, role: node }
      #branch:
        #passcode_hash: $argon2id$v=19$m=19456,t=2,p=1$+WdbgcQDQ05b8fhGv0Kevw$HCJ4hBDcqCjCxP25sJhJ2DnaBPeSrS4gMqfPiqetpuY
        #send: [/queue/graphite, /queue/billing]
        #role: node
        #node: branch

    # Limits for clients. `connections` is for each listener. One address or local user gets a quarter of them by default,
    # and loopback all. A node needs two for each queue: one for fresh metrics, one for its backlog. A client over
    # `lines_per_second` is read more slowly and loses nothing. One with `series_per_client` gets no new series.
    #limits: { connections: 16384, connections_per_client: 1000, lines_per_second: 50000, series_per_client: 100000 }

    # Metrics wait here, on disk, until the next hop has confirmed them. `max_size` is 4GiB by default, and at most half of
    # the free space. A full spool lets producers wait (`refuse`) or drops its oldest metrics (`drop_oldest`).
    spool:
      dir: /var/lib/packetboat/edge
      #max_size: 20GiB
      #when_full: drop_oldest

    # The next hop: one link or a list of links. The agent opens the connection. A metric goes to the first link whose
    # `match` fits its name. If none fits, it goes to every link without a `match`. A link carries all queues, or only its
    # `queue`.
    forward: { to: eu }

    # With `otlp: [127.0.0.1:4317, 127.0.0.1:4318]` under `listen`, it takes the metrics of OpenTelemetry.

    # Rules work on each metric that comes in, in this order. `$1` stands for what the first star has caught.
    #rules:
      #- { drop: app.debug.** }
      #- { rename: "servers.*.cpu.**", to: "cpu.$1.$2" }

    # Ask munin-nodes and exporters for Prometheus for their metrics. Each munin-node has to allow the address of this host.
    #poll:
      #- { munin: [web1.example.net, web2.example.net], every: 1m }
      #- { prometheus: ["web1.example.net:9100"], every: 15s }
      #- { prometheus: ["https://db1.example.net:9187"], login: metrics, passcode_file: /etc/packetboat/db1.passcode }

    # Keep a backlog for subscribers. This is the default for an agent without `forward`, and for one that a `collect` or a
    # consumer names.
    #serve: true

    # The name or address of this host. An agent needs it if other nodes dial it.
    #host: packetboat.edge.example.net

  # An agent that forwards to another agent. It uses TLS if the other one has a `stomp+tls` listener. `to` may be a list of
  # agents in failover order. A broker has its `urls` for that.
  #branch:
    #host: packetboat.branch.example.net
    #listen: { stomp: 127.0.0.1:61613, http: 127.0.0.1:9613 }
    #spool: { dir: /var/lib/packetboat/branch }
    #forward:
      #to: [edge]
      #prefer_first: true
      #login: branch
      #passcode_file: /etc/packetboat/branch.passcode
      #tls: { ca: /etc/packetboat/ca.pem }
      #proxy: http://proxy.example.net:3128 # or socks5://
      #encoding: zstd # the default to agents. To a broker: only if all its consumers are Packetboat's
      # After an outage, a link sends fresh metrics first, and the backlog beside them. `fresh_first: false` keeps strict
      # order. `max_rate` limits both together. `max_age` drops metrics that have waited longer. Every `forward` may have these.
      #fresh_first: false
      #max_rate: 50000/s
      #max_age: 7d
      # `hold` keeps what the next hop has confirmed, within the spool's `max_size`. `packetboat spool replay` sends it again.
      # Held metrics go first when the spool needs room.
      #hold: { for: 24h, max_size: 2GiB }

  # An agent in a DMZ that may not open connections. It keeps its metrics until another agent collects them. `collect` is
  # the name of an agent or broker, or a list of names and maps. Each queue besides the default one needs its own entry.
  #dmz:
    #host: packetboat.dmz.example.net
    #open: true
    #listen: { stomp: 0.0.0.0:61613, http: 127.0.0.1:9613 }
    #spool: { dir: /var/lib/packetboat/dmz }
  #inside:
    #host: packetboat.inside.example.net
    #spool: { dir: /var/lib/packetboat/inside }
    #collect:
      #- dmz
      #- { from: dmz, name: dmz-billing, queue: /queue/billing }
      #- from: eu-tls
        #login: inside
        #passcode_file: /etc/packetboat/inside.passcode
        #tls: { ca: /etc/packetboat/ca.pem }
        #prefer_first: true
    #forward: { to: hub }

  # An agent that writes into Graphite itself. A link to a URL needs a `name`.
  #hub:
    #host: packetboat.hub.example.net
    #open: true
    #listen: { stomp: 0.0.0.0:61613, http: 127.0.0.1:9613 }
    #spool: { dir: /var/lib/packetboat/hub }
    #forward: { name: graphite-hub, to: graphite://graphite.hub.example.net:2003 }

# Consumers write into Graphite. Each drains one queue of a broker or an agent. Several consumers share the work.
#consumers:
  #graphite-eu:
    #from: eu
    #graphite: [127.0.0.1:2103] # carbon's port. On this host, the agent has port 2003
    #connections: 4
    #max_rate: 100000/s # protects Graphite when a backlog arrives
    #listen: { http: 127.0.0.1:9614 }

  # This consumer logs in with a passcode. The `cert` and `key` of its `tls` can replace it, and its `https` uses them too.
  #billing:
    #from: edge
    #queue: /queue/billing
    #host: accounting.example.net
    #graphite: [127.0.0.1:2003]
    #login: billing
    #passcode_file: /etc/packetboat/billing.passcode
    #tls:
      #cert: /etc/packetboat/billing.pem
      #key: /etc/packetboat/billing.key
      #client_ca: /etc/packetboat/ca.pem
      #ca: /etc/packetboat/ca.pem
    #listen: { https: 0.0.0.0:9614 }

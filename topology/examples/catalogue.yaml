# yaml-language-server: $schema=/usr/share/packetboat/topology.schema.json
# A catalogue of the common settings of agents, brokers and consumers, and of the links between them.
# The file describes the whole mesh, so every host can use the same file. Each unit runs the node it is named after.
#
#   systemctl enable --now packetboat@NAME              the agent NAME of `agents`
#   systemctl enable --now packetboat-consumer@NAME     the consumer NAME of `consumers`
#
# After a change: packetboat topology check && systemctl reload packetboat@NAME
# Next steps: /usr/share/doc/packetboat/docs/install.md. Reference: /usr/share/doc/packetboat/docs/reference/topology.md
#
# A `#` followed by a space is an explanation. A `#` without a space is an example: remove the `#` to enable it.

# The mesh name, included in every batch. Nodes accept batches from another mesh, but log a warning.
mesh: example

# The default queue. Links and consumers can override it.
queue: /queue/graphite

# Additional queues, as a list such as [/queue/billing] or as a map with limits. Each agent keeps a separate backlog per
# queue. At its `max_size`, a queue applies backpressure (`refuse`) or drops its oldest metrics (`drop_oldest`).
#queues:
  #/queue/billing: { max_size: 1GiB, when_full: refuse }

# Each agent sends self-metrics to Graphite over its links every minute, as carbon.packetboat.NODE.*.
#self_metrics: off

# STOMP brokers, such as RabbitMQ, ActiveMQ or Artemis.
brokers:
  eu:
    # CHANGE THIS. This name never resolves, so the link stays down and the agent keeps all metrics in its spool.
    urls: [stomp://mq.example.invalid:61613]

    # For a cluster, list the brokers in failover order. With RabbitMQ, also add the `headers` below:
    #   urls: [stomp://mq1.eu.example.net:61613, stomp://mq2.eu.example.net:61613]

    # The virtual host, `/` by default. RabbitMQ rejects unknown virtual hosts.
    #vhost: /

    # Credentials. The passcode is the first line of the file, which is read on every connection attempt:
    #   install -m 0640 -o root -g packetboat /dev/stdin /etc/packetboat/eu.passcode
    #login: packetboat
    #passcode_file: /etc/packetboat/eu.passcode
    # RabbitMQ's management API, used to show queues and alarms on the /mesh page:
    #management: { urls: [http://mq.example.invalid:15672], login: watcher, passcode_file: /etc/packetboat/watcher.passcode }

    # Once a consumer in this file has replied, agents send to a private queue, and keep each metric until it is
    # acknowledged. Before that, the broker's receipt counts, except with `end-to-end`. `broker` never asks for replies. See
    # /usr/share/doc/packetboat/docs/reference/brokers.md for the broker permissions.
    #acks: end-to-end

    # Accept an agent's messages only from its own login. This requires RabbitMQ and `acks: end-to-end`.
    #verify_senders: true

    # Extra headers for each SEND and SUBSCRIBE. These make RabbitMQ use a replicated quorum queue:
    #headers: { send: { x-queue-type: quorum }, subscribe: { x-queue-type: quorum } }

    # Fail back to the first URL as soon as it accepts connections again. By default, a link does not fail back.
    #prefer_first: true

  # For TLS, use stomp+tls:// in all `urls`. The default port is 61614. `ca` replaces the system CAs. Set `cert` and
  # `key` if the broker requires a client certificate (mTLS). All are PEM files. Changes apply to the next connection.
  #eu-tls:
    #urls: [stomp+tls://mq1.eu.example.net, stomp+tls://mq2.eu.example.net]
    #headers: { send: { x-queue-type: quorum }, subscribe: { x-queue-type: quorum } }
    #tls: { ca: /etc/packetboat/ca.pem, cert: /etc/packetboat/edge.pem, key: /etc/packetboat/edge.key }

agents:
  # The agent on this host. Its unit is packetboat@edge.
  edge:
    # These listeners only accept local clients. For remote clients, listen on 0.0.0.0 and enable authentication:
    # `users` protects STOMP, and `tls.client_ca` protects TLS listeners. `open` lists the unauthenticated listeners.
    #open: [graphite]
    listen:
      stomp: 127.0.0.1:61613
      graphite: 127.0.0.1:2003 # plaintext, TCP and UDP
      #post: 127.0.0.1:2005 # metric lines over HTTP POST
      #pickle: 127.0.0.1:2014 # carbon's pickle protocol
      #unix: /run/packetboat/edge.sock # plaintext on a Unix socket, open to all local users
      http: 127.0.0.1:9613 # a page for browsers, /metrics /status.json /numbers.json /healthz /readyz
      # TLS listeners.
      #stomp+tls: 0.0.0.0:61614
      #graphite+tls: 0.0.0.0:2004
      #post+tls: 0.0.0.0:2006
      #https: 0.0.0.0:9614

    # `cert` and `key`: the certificate for the TLS listeners, and the client certificate for links to other agents.
    # `client_ca`: require client certificates signed by this CA (mTLS). STOMP clients may use a passcode instead.
    # `ca`: the CA to trust for outbound connections. Defaults to the system CAs.
    #tls:
      #cert: /etc/packetboat/edge.pem
      #key: /etc/packetboat/edge.key
      #client_ca: /etc/packetboat/ca.pem
      #ca: /etc/packetboat/ca.pem

    # STOMP users and their permissions. Without `users`, every client has full access.
    #   passcode_hash, passcode_hash_file   the hash from `packetboat passcode`, or a file that contains it
    #   certificate                         a name in the client's certificate, instead of a passcode
    #   send, subscribe                     the allowed queues, by default none
    #   prefixes                            the allowed metric name prefixes, by default any
    #   role: node                          for agents and consumers in this file. Add `node` if the login differs
    #users:
      #web: { passcode_hash_file: /etc/packetboat/web.hash, send: /queue/graphite, prefixes: [web., app.] }
      #ops: { certificate: ops.example.net, subscribe: [/queue/graphite, /queue/billing] }
      #billing: { passcode_hash_file: /etc/packetboat/billing.hash, subscribe: /queue/billing, role: node }
      #branch:
        #passcode_hash: $argon2id$v=19$m=19456,t=2,p=1$+WdbgcQDQ05b8fhGv0Kevw$HCJ4hBDcqCjCxP25sJhJ2DnaBPeSrS4gMqfPiqetpuY
        #send: [/queue/graphite, /queue/billing]
        #role: node
        #node: branch

    # Client limits. `connections` is per listener. By default, one address or local user may use a quarter of them, and
    # loopback may use all. A node needs two per queue: one for fresh metrics and one for its backlog. A client above
    # `lines_per_second` gets backpressure and loses nothing. `series_per_client` limits cardinality: new series above
    # it are rejected.
    #limits: { connections: 16384, connections_per_client: 1000, lines_per_second: 50000, series_per_client: 100000 }

    # The spool stores metrics on disk until the next hop confirms them. `max_size` defaults to 4GiB, capped at half of
    # the free space. A full spool applies backpressure (`refuse`) or drops its oldest metrics (`drop_oldest`).
    spool:
      dir: /var/lib/packetboat/edge
      #max_size: 20GiB
      #when_full: drop_oldest

    # The next hop: one link or a list of links. The agent opens the connection. A metric goes to the first link whose
    # `match` selects it, or else to every link without a `match`. A link carries all queues unless it sets `queue`.
    forward: { to: eu }

    # To accept OpenTelemetry metrics, add `otlp: [127.0.0.1:4317, 127.0.0.1:4318]` under `listen`.

    # Rules are applied to each incoming metric, in order. `$1` is the text matched by the first wildcard.
    #rules:
      #- { drop: app.debug.** }
      #- { rename: "servers.*.cpu.**", to: "cpu.$1.$2" }
      #- { untag: "**", names: replica, merge: true }

    # Reject metrics whose names, after the rules, start with none of these. With `verify_senders`, consumers do too.
    #prefixes: [app., cpu.]

    # Aggregates combine the series that producers send to this agent. Give each site its own output names.
    #aggregates:
      #- { match: "web.*.requests.**", every: 1m, wait: 90s, outputs: { sum: edge.requests.$2 }, keep_inputs: true }
    #aggregate_memory: 64MiB

    # Scrape munin-nodes and Prometheus exporters. Each munin-node must allow this host's address.
    #poll:
      #- { munin: [web1.example.net, web2.example.net], every: 1m }
      #- { prometheus: ["web1.example.net:9100"], every: 15s }
      #- { prometheus: ["https://db1.example.net:9187"], login: metrics, passcode_file: /etc/packetboat/db1.passcode }

    # Keep a backlog for subscribers. Enabled automatically if the agent has no `forward`, or if a `collect` entry or a
    # consumer reads from it.
    #serve: true

    # The name or address of this host. Required if other nodes connect to this agent.
    #host: packetboat.edge.example.net

  # An agent that forwards to another agent. It uses TLS if that agent has a `stomp+tls` listener. `to` may list several
  # agents in failover order. For broker failover, use the broker's `urls`.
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
      #encoding: columnar # always compresses. By default, a link sends text if other programs may read the queue
      # After an outage, a link prioritizes fresh metrics and drains the backlog in parallel. `fresh_first: false`
      # preserves strict order. A backlog for Graphite is sent at the speed at which it was accepted, unless `max_rate`
      # sets a combined rate or `unlimited`. `max_age` drops metrics that have been queued for longer.
      # `max_bandwidth` gives a catch-up what fresh metrics leave of a network budget, and needs `fresh_first`.
      # These keys are available under every `forward`.
      #fresh_first: true
      #max_rate: 50000/s
      #max_bandwidth: 600kbit/s
      #max_age: 7d
      # `hold` retains confirmed metrics, within the spool's `max_size`, so that `packetboat spool replay` can resend
      # them. Held metrics are deleted first when the spool needs space. The default is six hours for Graphite, and
      # for a broker whose consumers are in this file.
      #hold: { for: 24h, max_size: 2GiB }

  # An agent in a DMZ that cannot open outbound connections. It stores its metrics until another agent collects them.
  # `collect` is an agent or broker name, or a list of names and maps. Each non-default queue needs its own entry.
  #dmz:
    #host: packetboat.dmz.example.net
    #open: [stomp]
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

  # An agent that writes directly to Graphite. A link to a URL needs a `name`.
  #hub:
    #host: packetboat.hub.example.net
    #open: [stomp]
    #listen: { stomp: 0.0.0.0:61613, http: 127.0.0.1:9613 }
    #spool: { dir: /var/lib/packetboat/hub }
    #forward: { name: graphite-hub, to: graphite://graphite.hub.example.net:2003 }

# A consumer reads one queue of a broker or an agent and writes to Graphite. Consumers of one queue share the load.
#consumers:
  #graphite-eu:
    #from: eu
    #graphite: [127.0.0.1:2103] # carbon's port. The agent already uses port 2003 on this host
    #connections: 4
    #max_rate: 100000/s # or `unlimited`; replaces the default pace of a catch-up
    #replay_window: 10m # sent again after a break in contact; use `off` in front of an aggregator
    #graphite_web: http://127.0.0.1:8080 # catches up as fast as carbon's cache allows, and reports its drops
    #listen: { http: 127.0.0.1:9614 }

  # This consumer logs in with a passcode. It could use `tls.cert` and `tls.key` instead, which also serve `https`.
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

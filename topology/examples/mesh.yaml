# A mesh of agents without a broker. The US agent forwards to the EU. The DMZ agent cannot open outbound connections, so
# the EU agent collects from it. Every non-loopback listener requires a certificate or a passcode.
#
#   producers --> us-east --- connects, pushes ---> eu-hub <-- graphite-eu --> carbon
#   producers --> dmz-web <-- connects, pulls -----   ^  ^---- graphite-billing --> carbon for accounting
#                                                     `------- EU producers
#
# The firewalls allow packetboat-1.us -> packetboat-1.eu:61614, packetboat-1.eu -> web-gw.dmz:61614, and in the EU
# both Graphite hosts -> packetboat-1.eu:61614. They allow no connection into the US or out of the DMZ.
#
# One CA, /etc/packetboat/ca.pem, has signed all certificates. Each host has its own certificate, with the host's name
# as subjectAltName. The agents read the files again when they change.

mesh: acme
queue: /queue/graphite              # the default for metrics without a queue

# Each agent keeps a separate backlog for each queue. Use a map to set limits, or a list for names only:
#   queues: [/queue/graphite, /queue/billing]
queues:
  /queue/billing: { max_size: 1GiB, when_full: refuse }

agents:
  us-east:
    region: us
    host: packetboat-1.us.example.net
    tls:
      cert: /etc/packetboat/us-east.pem         # the chain, with this agent's certificate first
      key: /etc/packetboat/us-east.key
      ca: /etc/packetboat/ca.pem                # the CA to trust for outbound connections; default: the system CAs
      # mTLS: clients need a certificate signed by this CA. STOMP clients may use a passcode instead.
      client_ca: /etc/packetboat/ca.pem
    listen:
      stomp: 127.0.0.1:61613        # for programs on this host
      stomp+tls: 0.0.0.0:61614      # for other machines, with a certificate
      graphite: 127.0.0.1:2003
      graphite+tls: 0.0.0.0:2004    # TCP only
      https: 0.0.0.0:9613           # /metrics and the other endpoints, for clients with a certificate
    users:                          # without `users`, every login is accepted
      # A client with a passcode. Create the hash with `packetboat passcode`. This hash is only an example.
      shop:
        passcode_hash: $argon2id$v=19$m=19456,t=2,p=1$+WdbgcQDQ05b8fhGv0Kevw$HCJ4hBDcqCjCxP25sJhJ2DnaBPeSrS4gMqfPiqetpuY
        send: [/queue/graphite, /queue/billing]
        prefixes: [us.shop., us.web.]           # the allowed metric name prefixes
    spool: { max_size: 20GiB }
    # Forwards both queues over separate connections, using this agent's certificate.
    forward: { to: eu-hub }

  dmz-web:
    region: dmz
    host: web-gw.dmz.example.net
    tls: { cert: /etc/packetboat/dmz-web.pem, key: /etc/packetboat/dmz-web.key }
    listen: { stomp+tls: 0.0.0.0:61614, http: 127.0.0.1:9613 }
    users:
      web:                          # may only send metrics that begin with its prefix
        passcode_hash_file: /etc/packetboat/web.hash
        send: /queue/graphite
        prefixes: dmz.web.
      eu-hub:                       # a node: the agent trusts its `packetboat-*` headers
        passcode_hash_file: /etc/packetboat/eu-hub.hash
        subscribe: [/queue/graphite, /queue/billing]
        role: node                  # add `node: NAME` if the node name differs from the login
    # Without `forward`, the agent keeps its metrics until another node collects them.
    spool: { max_size: 2GiB, when_full: drop_oldest }

  eu-hub:
    region: eu
    host: packetboat-1.eu.example.net
    tls:
      cert: /etc/packetboat/eu-hub.pem
      key: /etc/packetboat/eu-hub.key
      ca: /etc/packetboat/ca.pem
      client_ca: /etc/packetboat/ca.pem
    listen: { stomp: 127.0.0.1:61613, stomp+tls: 0.0.0.0:61614, graphite: 127.0.0.1:2003, https: 0.0.0.0:9613 }
    users:
      # A client with this name in its certificate needs no passcode.
      us-east:
        certificate: packetboat-1.us.example.net
        send: [/queue/graphite, /queue/billing]
        role: node
      graphite-eu: { certificate: graphite.eu.example.net, subscribe: /queue/graphite, role: node }
      accounting:
        passcode_hash_file: /etc/packetboat/accounting.hash
        subscribe: /queue/billing
        role: node
        node: graphite-billing
    # Each entry collects one queue. With only the default queue, `collect: [dmz-web]` is enough.
    collect:
      - from: dmz-web
        login: eu-hub
        passcode_file: /etc/packetboat/dmz-web.passcode
      - from: dmz-web
        name: dmz-billing
        queue: /queue/billing
        login: eu-hub
        passcode_file: /etc/packetboat/dmz-web.passcode
    # Two consumers in this file subscribe here, so the agent keeps a backlog for subscribers. An agent with `forward`
    # needs `serve: true` if its subscribers are not in this file.
    spool: { dir: /srv/packetboat/eu-hub, max_size: 40GiB }

consumers:
  graphite-eu:
    from: eu-hub
    host: graphite.eu.example.net
    tls:                            # for its `https` listener and for authenticating to eu-hub
      cert: /etc/packetboat/graphite-eu.pem
      key: /etc/packetboat/graphite-eu.key
      ca: /etc/packetboat/ca.pem
      client_ca: /etc/packetboat/ca.pem
    graphite: [127.0.0.1:2003]
    listen: { https: 0.0.0.0:9614 }

  graphite-billing:
    from: eu-hub
    host: accounting.eu.example.net
    queue: /queue/billing
    login: accounting
    passcode_file: /etc/packetboat/accounting.passcode
    tls: { ca: /etc/packetboat/ca.pem }
    graphite: [127.0.0.1:2003]

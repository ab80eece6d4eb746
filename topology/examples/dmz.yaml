# Hosts in a DMZ may reach only one agent at its edge. That agent forwards their metrics to the broker.
#
#   dmz-web, dmz-mail --> eu-edge --> broker eu --> graphite-eu --> carbon
#                            `------- auth.** ----> carbon of the security team
#
# The firewall allows one flow: from the two DMZ hosts to packetboat-1.eu.example.net:61613. If DMZ hosts cannot open
# any outbound connections, an agent outside can collect from them: see mesh.yaml.

mesh: acme

brokers:
  eu:
    urls: [stomp+tls://mq1.eu.example.net]      # the default port is 61614
    login: packetboat
    passcode_file: /etc/packetboat/eu.passcode

agents:
  dmz-web:
    region: dmz
    host: web-gw.dmz.example.net
    # Without `listen`, only programs on this host can reach the agent.
    spool: { max_size: 2GiB, when_full: drop_oldest }
    # When `to` is an agent, the link uses that agent's `host` and STOMP port.
    forward: { to: eu-edge }

  dmz-mail:
    region: dmz
    host: mail-gw.dmz.example.net
    spool: { max_size: 2GiB, when_full: drop_oldest }
    forward: { to: eu-edge }

  eu-edge:
    region: eu
    host: packetboat-1.eu.example.net
    open: true
    listen:
      stomp: 0.0.0.0:61613
      http: 127.0.0.1:9613
    spool: { max_size: 20GiB }
    forward:
      # A metric goes to the first link whose `match` selects it, or else to the links without `match`.
      - name: security
        to: graphite://graphite.security.example.net
        match: [auth.**, "*.sshd.**"]           # quote strings that start with `*`
        max_size: 1GiB                          # at this limit, the link drops only its own oldest metrics
      - to: eu

consumers:
  graphite-eu:
    from: eu
    graphite: [127.0.0.1:2003]

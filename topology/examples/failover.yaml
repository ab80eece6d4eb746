# A failover pair of brokers, and a consumer that writes to Graphite.
#
#   us-east --> mq1 or mq2 (ActiveMQ, Artemis or RabbitMQ) --> graphite-eu --> carbon
#
# Every host uses the same file. Each process selects its own part by name:
#   packetboat agent us-east -t failover.yaml          on packetboat-1.us.example.net
#   packetboat consumer graphite-eu -t failover.yaml   on the Graphite host

mesh: acme
queue: /queue/graphite              # the default; links and consumers can override it

brokers:
  eu:
    # Each connection attempt tries the brokers in order. The second is used only if the first fails.
    urls:
      - stomp+tls://mq1.eu.example.net
      - stomp+tls://mq2.eu.example.net
    vhost: /                        # RabbitMQ's default virtual host
    login: packetboat
    # The passcode is the first line of this file, which is read on every connection attempt. The file should be owned
    # by the user packetboat, with mode 0600. To use a systemd credential instead, set the path to
    # /run/credentials/packetboat@us-east.service/eu.passcode.
    passcode_file: /etc/packetboat/eu.passcode
    # These headers make RabbitMQ use a replicated quorum queue. All producers and consumers must send them.
    headers:
      send: { x-queue-type: quorum }
      subscribe: { x-queue-type: quorum }

agents:
  us-east:
    region: us
    host: packetboat-1.us.example.net
    open: true                      # also accept metrics from other hosts; the default is loopback only
    listen:                         # `listen` replaces the default listeners
      stomp: 0.0.0.0:61613
      graphite: 0.0.0.0:2003        # plaintext lines, TCP and UDP
      http: 127.0.0.1:9613          # /metrics /status.json /healthz /readyz
    spool:
      dir: /var/lib/packetboat/us-east
      max_size: 20GiB               # one hour at 100,000 lines per second needs about 3 GiB
      when_full: refuse             # apply backpressure; `drop_oldest` would drop the oldest metrics instead
      commit_interval: 20ms         # the maximum time that a receipt waits for a group commit under load
    forward:
      to: eu

consumers:
  graphite-eu:
    from: eu
    graphite: [127.0.0.1:2003]
    connections: 4
    confirm: half-close             # carbon has read every byte; use `kernel` if the receiver ignores a half-close
    listen: { http: 127.0.0.1:9614 }

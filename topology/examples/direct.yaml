# An agent next to the application sends directly to Graphite, without a broker.
#
#   producers --> edge --> carbon on graphite.example.net:2003
#
# Metrics survive a Graphite or network outage. A broker would add a second buffer, and let several consumers share the
# load.

mesh: acme

agents:
  edge:
    spool:
      dir: /var/lib/packetboat/edge
      max_size: 2GiB
      when_full: drop_oldest        # on this small disk, fresh metrics matter more than old ones
    forward:
      # A link to a URL needs a name. It identifies the link's backlog and metrics, which survive an address change.
      name: graphite
      to: graphite://graphite.example.net:2003
      connections: 2
      confirm: half-close

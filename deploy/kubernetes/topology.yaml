# Each pod runs the agent that has its name. To make these agents a part of a larger mesh, copy them into its
# topology, and put that file here.
mesh: example

x-listen: &listen { stomp: 0.0.0.0:61613, graphite: 0.0.0.0:2003, http: 0.0.0.0:9613 }
# The volume in agents.yaml has 16Gi.
x-spool: &spool { max_size: 12GiB }
# CHANGE THIS. The name never resolves. So the link is down, and the agents keep all metrics.
x-forward: &forward { name: graphite, to: "graphite://graphite.example.invalid:2003" }

# The listeners are `open`. The NetworkPolicy in rights.yaml decides who reaches them.
agents:
  packetboat-0:
    host: packetboat-0.packetboat-pods.packetboat.svc
    open: true
    listen: *listen
    spool: *spool
    forward: *forward
  packetboat-1:
    host: packetboat-1.packetboat-pods.packetboat.svc
    open: true
    listen: *listen
    spool: *spool
    forward: *forward

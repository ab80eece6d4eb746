# Each pod runs the agent with the same name as the pod. To add these agents to a larger mesh, copy them into that
# mesh's topology, and use it in place of this file.
mesh: example

x-listen: &listen { stomp: 0.0.0.0:61613, graphite: 0.0.0.0:2003, http: 0.0.0.0:9613 }
# The volume size in agents.yaml is 16Gi.
x-spool: &spool { max_size: 12GiB }
# CHANGE THIS. This name never resolves, so the link stays down and the agents keep all metrics in their spools.
x-forward: &forward { name: graphite, to: "graphite://graphite.example.invalid:2003" }

# The listeners require no authentication (`open`). The NetworkPolicy in rights.yaml restricts access to them.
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

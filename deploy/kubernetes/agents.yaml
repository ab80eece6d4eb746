apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: packetboat
  labels: { app.kubernetes.io/name: packetboat }
spec:
  # Each replica needs an agent in topology.yaml.
  replicas: 2
  serviceName: packetboat-pods
  # A full agent is not ready. It must not keep the next one from starting.
  podManagementPolicy: Parallel
  # A volume may hold metrics, so it outlives its pod and this StatefulSet.
  persistentVolumeClaimRetentionPolicy: { whenDeleted: Retain, whenScaled: Retain }
  selector:
    matchLabels: { app.kubernetes.io/name: packetboat }
  template:
    metadata:
      labels: { app.kubernetes.io/name: packetboat }
    spec:
      serviceAccountName: packetboat
      enableServiceLinks: false
      terminationGracePeriodSeconds: 35
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app.kubernetes.io/name: packetboat }
      containers:
        - name: agent
          image: localhost/packetboat
          args: [agent, $(POD_NAME)]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
          ports:
            - { name: stomp, containerPort: 61613 }
            - { name: graphite, containerPort: 2003 }
            - { name: graphite-udp, containerPort: 2003, protocol: UDP }
            - { name: http, containerPort: 9613 }
          # Only a fault makes a start slow, such as a very slow disk, and a restart would not mend it.
          startupProbe:
            httpGet: { path: /healthz, port: http }
            periodSeconds: 2
            failureThreshold: 1800
          # Not /readyz: a restart does not empty a full spool, and it would interrupt a drain.
          livenessProbe:
            httpGet: { path: /healthz, port: http }
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: http }
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 2
          # The Service needs a moment to stop sending new connections here.
          lifecycle:
            preStop:
              sleep: { seconds: 5 }
          # An agent needs about 20 MiB. All default limits together fit into 3 GiB, see docs/limits.md.
          resources:
            requests: { cpu: 100m, memory: 128Mi }
            limits: { memory: 3Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: spool, mountPath: /var/lib/packetboat }
            - { name: configuration, mountPath: /etc/packetboat, readOnly: true }
          # `kubectl describe` then shows the faults of a topology.
          terminationMessagePolicy: FallbackToLogsOnError
      volumes:
        # Each key of the Secret is a file beside the topology, as on a host.
        - name: configuration
          projected:
            defaultMode: 288 # 0440
            sources:
              - configMap: { name: packetboat-topology }
              - secret: { name: packetboat, optional: true }
  volumeClaimTemplates:
    - metadata:
        name: spool
      spec:
        # A block device with a file system of its own. A spool does not work on NFS.
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 16Gi }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: packetboat
spec:
  maxUnavailable: 1
  # A full agent is not ready, maybe for days. It must not block the maintenance of its node.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: { app.kubernetes.io/name: packetboat }

apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: packetboat
  labels: { app.kubernetes.io/name: packetboat }
spec:
  # Each replica needs an agent in topology.yaml.
  replicas: 2
  serviceName: packetboat-pods
  # An agent with a full spool is not ready, and must not block the next pod from starting.
  podManagementPolicy: Parallel
  # A volume may contain undelivered metrics, so it outlives its pod and this StatefulSet.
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
          # Startup is slow only if there is a problem that a restart would not fix, such as a very slow disk.
          startupProbe:
            httpGet: { path: /healthz, port: http }
            periodSeconds: 2
            failureThreshold: 1800
          # Do not use /readyz here: a restart does not empty a full spool, and it would interrupt a drain.
          livenessProbe:
            httpGet: { path: /healthz, port: http }
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: http }
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 2
          # Give the Service time to stop routing new connections to this pod.
          lifecycle:
            preStop:
              sleep: { seconds: 5 }
          # An agent needs about 20 MiB. 3 GiB covers the worst case with default limits; see docs/internals/limits.md.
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
          # Show topology errors in `kubectl describe`.
          terminationMessagePolicy: FallbackToLogsOnError
      volumes:
        # Each key in the Secret becomes a file next to the topology, as in a package installation.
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
        # Use block storage with a dedicated file system. The spool does not work on NFS.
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
  # An agent with a full spool can be unready for days, and must not block Kubernetes node maintenance.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: { app.kubernetes.io/name: packetboat }

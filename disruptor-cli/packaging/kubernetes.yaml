# Three servers that replicate by Raft. docs/operating/deployment.md has the steps, and ci/kubernetes.py tests the
# command line and the probes.

# Gives each server a name. The servers need each other to become ready, so the names must not wait for that.
apiVersion: v1
kind: Service
metadata:
  name: disruptor-peers
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: disruptor }
  ports:
    - { name: raft, port: 7946, protocol: TCP }
    - { name: gossip, port: 7946, protocol: UDP }
---
# For clients. Any ready server accepts any request.
apiVersion: v1
kind: Service
metadata:
  name: disruptor
spec:
  selector: { app: disruptor }
  ports:
    - { name: http, port: 8080 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: disruptor
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: disruptor }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: disruptor
spec:
  serviceName: disruptor-peers
  replicas: 3
  # By default, the second server would start only once the first is ready, which needs the second. Updates still
  # replace one server at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: disruptor }
  template:
    metadata:
      labels: { app: disruptor }
    spec:
      # The pause of `preStop`, and the 35 s within which a server stops.
      terminationGracePeriodSeconds: 45
      securityContext:
        runAsNonRoot: true
        seccompProfile: { type: RuntimeDefault }
        fsGroup: 10001
        # Otherwise each start would let the group read the definitions, which contain secrets.
        fsGroupChangePolicy: OnRootMismatch
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app: disruptor }
      containers:
        - name: disruptor
          image: disruptor # built from disruptor-cli/packaging/Containerfile
          args:
            - serve
            - --config=/etc/disruptor/disruptor.toml
            - --data=/var/lib/disruptor/data
            - --bind=0.0.0.0:8080
            - --node=$(POD_NAME)
            - >-
              --peers=disruptor-0=disruptor-0.disruptor-peers:7946,
              disruptor-1=disruptor-1.disruptor-peers:7946,
              disruptor-2=disruptor-2.disruptor-peers:7946
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
          ports:
            - { name: http, containerPort: 8080 }
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
          # The server derives its memory budget from the limit. A limit on the CPU would pause a leader.
          resources:
            requests: { cpu: "1", memory: 2Gi }
            limits: { memory: 2Gi }
          # The Service goes on sending connections for a moment after the pod's deletion has begun.
          lifecycle:
            preStop:
              sleep: { seconds: 5 }
          # The probes work with `server.tls`, too. A server waits up to 60 s for its own name before it responds.
          startupProbe:
            httpGet: { path: /health/live, port: http }
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet: { path: /health/live, port: http }
            timeoutSeconds: 5
          readinessProbe:
            httpGet: { path: /health/ready, port: http }
            periodSeconds: 2
          volumeMounts:
            - { name: config, mountPath: /etc/disruptor, readOnly: true }
            - { name: data, mountPath: /var/lib/disruptor }
      volumes:
        - name: config
          secret: { secretName: disruptor }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 10Gi }

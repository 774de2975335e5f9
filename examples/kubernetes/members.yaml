# A minimal three-member cluster; deploy/helm/kvstore is the recommended way to run one. It needs two Secrets from
# different CAs, because any certificate from the peer CA grants full access. Each has the keys tls.crt, tls.key and ca.crt.
#   kvstore-client-tls: for *.kvstore-members.kvstore.svc, kvstore.kvstore.svc and localhost
#   kvstore-peer-tls: for *.kvstore-members.kvstore.svc, valid for both server and client authentication
apiVersion: v1
kind: Namespace
metadata:
  name: kvstore
---
# Peer DNS names, which must resolve before the members are ready.
apiVersion: v1
kind: Service
metadata:
  name: kvstore-members
  namespace: kvstore
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: kvstore}
  ports:
    - {name: peer, port: 2380}
---
# For clients: https://kvstore.kvstore.svc:2379
apiVersion: v1
kind: Service
metadata:
  name: kvstore
  namespace: kvstore
spec:
  selector: {app: kvstore}
  ports:
    - {name: client, port: 2379}
---
# Keep a quorum while nodes are drained.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kvstore
  namespace: kvstore
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: kvstore}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kvstore
  namespace: kvstore
spec:
  serviceName: kvstore-members
  replicas: 3
  # Bootstrapping requires a quorum, so the pods start in parallel. Upgrades still replace one member at a time and wait
  # for it to become ready. Unlike the chart, nothing here checks the others, so upgrade only while all are ready.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: {app: kvstore}
  template:
    metadata:
      labels: {app: kvstore}
    spec:
      terminationGracePeriodSeconds: 60
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: kvstore}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: kvstore}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      # Service links would define KVSTORE_* variables, which kvstore reads as configuration.
      enableServiceLinks: false
      automountServiceAccountToken: false
      containers:
        - name: kvstore
          image: kvstore
          args:
            - serve
            - --name=$(POD)
            - --data-dir=/var/lib/kvstore/data
            - --listen-client-urls=https://0.0.0.0:2379
            - --advertise-client-urls=https://$(POD).kvstore-members.kvstore.svc:2379
            - --listen-peer-urls=https://0.0.0.0:2380
            - --initial-advertise-peer-urls=https://$(POD).kvstore-members.kvstore.svc:2380
            - --initial-cluster=kvstore-0=https://kvstore-0.kvstore-members.kvstore.svc:2380,kvstore-1=https://kvstore-1.kvstore-members.kvstore.svc:2380,kvstore-2=https://kvstore-2.kvstore-members.kvstore.svc:2380
            # Enable this once the members are ready, so that members with empty volumes never bootstrap again.
            # - --initial-cluster-state=existing
            - --cert-file=/tls/client/tls.crt
            - --key-file=/tls/client/tls.key
            - --peer-cert-file=/tls/peer/tls.crt
            - --peer-key-file=/tls/peer/tls.key
            - --peer-client-cert-auth
            - --peer-trusted-ca-file=/tls/peer/ca.crt
            # A pod's address changes when it is replaced, and DNS lags behind. The dedicated CA identifies peers.
            - --peer-skip-client-san-verification
            # Probes and metrics, without TLS.
            - --listen-metrics-urls=http://0.0.0.0:2381
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
          resources:
            requests: {cpu: 500m, memory: 512Mi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kvstore}
            - {name: client-tls, mountPath: /tls/client, readOnly: true}
            - {name: peer-tls, mountPath: /tls/peer, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: client-tls
          secret: {secretName: kvstore-client-tls, defaultMode: 0440}
        - name: peer-tls
          secret: {secretName: kvstore-peer-tls, defaultMode: 0440}
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          # The default quota of 2 GiB needs four times its size plus 1 GiB. The rest is for the file system.
          requests: {storage: 10Gi}

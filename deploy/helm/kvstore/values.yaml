# As a dependency, the chart also accepts `enabled`, and reads global.imageRegistry and global.imagePullSecrets.

# Replaces `kvstore` in names and selectors. Changing it later creates a new, empty cluster.
nameOverride: ""
# Added to the resources' own metadata. For pods, use podLabels and podAnnotations.
commonLabels: {}
commonAnnotations: {}

image:
  # Required: the image that you built with `docker build` and pushed to your registry.
  repository: ""
  # Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

# Number of members. Changing it later requires `kvstore member add` or `kvstore member remove`.
replicas: 3
# The number of members that `kvstore member list` shows. Needed only in the upgrade that changes `replicas`.
confirmMembers: 0
# With `new`, the members bootstrap a cluster once. A Job then records that it exists, so that members with empty volumes
# only join it. With `existing`, they never bootstrap.
initialClusterState: new
# Lets an upgrade replace pods although that interrupts the quorum. Set it only to repair a member that is down.
allowQuorumLoss: false
# The Kubernetes cluster's DNS domain, for generated certificates.
clusterDomain: cluster.local

# Each Secret has the keys tls.crt, tls.key and ca.crt. Without a name, a Job generates a Secret with its own CA.
tls:
  peer:
    secretName: ""
  client:
    secretName: ""
    # Additional DNS names for the generated certificate.
    extraNames: []
    # Require client certificates from the CA in ca.crt, and use their common names as user names. Needs secretName.
    requireCertificates: false

auth:
  # `auto` gives a new release authentication from its first request, and leaves an existing release as it is. `true` also
  # enables it in an existing release, and checks it in a Job after each upgrade. `false` never enables or disables it.
  enabled: auto
  # A Secret with root's password in the entry `password`. Needs `enabled: true`. Default: the generated NAME-passwords.
  rootPasswordSecret: ""
  # A Secret with tls.crt and tls.key for that Job, if tls.client.requireCertificates is set.
  certificateSecret: ""

# The Service for etcd clients, on port 2379.
service:
  # ClusterIP, NodePort or LoadBalancer.
  type: ClusterIP
  labels: {}
  annotations: {}
  # Also accepted: nodePort, externalTrafficPolicy, loadBalancerClass and loadBalancerSourceRanges.

# Each of these opens a port on the members and creates the Service NAME-dns, NAME-consul and so on. `service` takes the
# settings above, and `port`. With `tls`, the port uses the certificate and the settings in tls.client.
dns:
  # With authentication, DNS serves only the services that the user in --dns-user (extraArgs) can read.
  enabled: false
  service: {port: 53, type: ClusterIP, labels: {}, annotations: {}}
consul:
  enabled: false
  tls: false
  service: {port: 8500, type: ClusterIP, labels: {}, annotations: {}}
eureka:
  enabled: false
  tls: false
  service: {port: 8761, type: ClusterIP, labels: {}, annotations: {}}
zookeeper:
  enabled: false
  tls: false
  service: {port: 2181, type: ClusterIP, labels: {}, annotations: {}}

# One volume per member. Kubernetes does not allow these to change after installation.
persistence:
  # Also determines the quota, which needs four times its size plus 1 GiB: 1 GiB for 5Gi, and 2 GiB for 9Gi or more.
  size: 10Gi
  # Default: the cluster's default class.
  storageClass: ""

# History to retain: --auto-compaction-retention. Default: an hour, or two backup intervals if that is longer.
# "0" disables automatic compaction, also by size unless compactionQuotaPercent is set.
compactionRetention: ""
# Compaction by size: --auto-compaction-quota-percent. 0 disables it. Default: only when writes need the space.
compactionQuotaPercent: ""
# Additional flags of `kvstore serve`, such as --quota-backend-bytes=4294967296.
extraArgs: []
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# Half of the memory limit becomes --max-client-memory-bytes, unless extraArgs or extraEnv set that flag.
resources:
  requests: {cpu: 500m, memory: 512Mi}
  limits: {memory: 2Gi}
# `required` runs each member on its own node. Use `preferred` on a test cluster with fewer nodes.
antiAffinity: required
nodeSelector: {}
tolerations: []
priorityClassName: ""
podLabels: {}
podAnnotations: {}
# Lets OpenShift assign the user and group IDs, as its restricted SCCs require. `auto` does so for a new release on
# OpenShift. Otherwise pods run as 10001.
openShift: auto
# Merged into each pod's security context, such as {runAsUser: 2000, fsGroup: 2000}.
podSecurityContext: {}
# Annotations of the members' service account, such as a cloud role with access to the backup bucket.
serviceAccountAnnotations: {}

backup:
  # s3://bucket/prefix. Set either this or existingClaim to enable backups.
  destination: ""
  # A ReadWriteMany PersistentVolumeClaim, which all members mount at /backups.
  existingClaim: ""
  # The server's --backup-* flags. Empty values select its defaults.
  interval: ""
  retainCount: ""
  retainAge: ""
  # A Secret with the encryption key in the entry `key`.
  encryptionSecret: ""
  s3:
    # URL of an S3-compatible server. Default: AWS.
    endpoint: ""
    # A Secret with environment variables: AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_DEFAULT_REGION.
    credentialsSecret: ""

# While `from` is set, no member runs, and one Job per member restores the backup into a new volume.
restore:
  # `latest`, or the name of a backup in the source.
  from: ""
  # Where to read the backup, with the same meanings as in `backup`. If neither `destination` nor `existingClaim` is set,
  # all settings come from `backup`. Otherwise none does.
  source:
    destination: ""
    existingClaim: ""
    encryptionSecret: ""
    s3:
      endpoint: ""
      credentialsSecret: ""
  # Lets revisions, watches and leases continue. Only for the final backup of a stopped cluster, as in a migration.
  continueHistory: false
  # Optional: --initial-cluster-token.
  id: ""
  # Optional: --bump-revision with --mark-compacted, which discards the backup's history.
  bumpRevision: 0
  # Additional flags of `kvstore snapshot restore`, such as --cluster-id=ID.
  extraArgs: []

# These need the Prometheus Operator.
monitoring:
  podMonitor: false
  alertRules: false
  # Labels by which your Prometheus selects both resources.
  labels: {}

# Synchronizes services between Kubernetes and the registry: `kvstore agent kubernetes`.
agent:
  enabled: false
  # One is active, and the others are on standby.
  replicas: 2
  # Unique name for this Kubernetes cluster.
  cluster: kubernetes
  # Namespaces whose Services are added to the registry, or "*".
  register: []
  onlyLabeled: false
  # NAMESPACE or NAMESPACE/SERVICE to publish as Services. The namespaces must exist.
  publish: []
  # A Secret with an access token in the entry `token`. Default: a generated user, if the chart has enabled authentication.
  tokenSecret: ""
  # A Secret with tls.crt and tls.key, if tls.client.requireCertificates is set.
  certificateSecret: ""
  extraArgs: []
  resources:
    requests: {cpu: 50m, memory: 128Mi}
    limits: {memory: 512Mi}

image:
  # Required: where you pushed the image of deploy/Containerfile.
  repository: ""
  # By default the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Raise it to add nodes. Drain the last nodes before you lower it.
replicas: 3
# The first 1, 3 or 5 pods form the cluster, and the others join through them.
initialNodes: 3
clusterDomain: cluster.local

# kvd sizes its caches by the memory limit, and its threads by the CPU limit.
resources:
  requests: { cpu: "1", memory: 2Gi }
  limits: { memory: 2Gi }

# Kubernetes does not allow changing these after the installation.
storage:
  size: 20Gi
  # By default the cluster's.
  className: ""

clusterKey:
  # A Secret with the key `cluster.key`. By default the chart generates one.
  existingSecret: ""

tls:
  # Without TLS, every pod that can reach a node may read and write all data.
  enabled: true
  # Two Secrets with `tls.crt`, `tls.key` and `ca.crt`: the nodes' certificate, and that of the user `admin`. Give both
  # or neither. By default the chart generates them.
  existingSecret: ""
  existingAdminSecret: ""

encryption:
  # A Secret with the key `storage.key`, which switches encryption at rest on.
  existingSecret: ""

# The Redis protocol, on port 6379.
redis:
  enabled: false

# Further settings, as the text of kvd's configuration file. The chart sets the addresses, files and peers.
config: ""
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
podAnnotations: {}

readiness:
  # With `ap`, the Service keeps the nodes that reach no majority, for the clients of AP keyspaces.
  mode: cp

# The Job that replaces the pods, one at a time, after `helm upgrade` and `helm rollback`.
update:
  # Without it, a pod keeps its image and configuration until you delete it.
  enabled: true
  # Whether it also asks the nodes for their health, and not only Kubernetes for that of the pods.
  checkNodes: true
  # How long a new pod must stay ready before the next one stops.
  minReady: 15s
  # How long it waits for one pod before it gives up.
  waitMax: 10m
  resources:
    requests: { cpu: 50m, memory: 64Mi }

# A Job runs `kvctl apply` after `helm install` and `helm upgrade`.
clusterFile:
  # The file as text: use --set-file clusterFile.content=cluster.yaml, or a `|` block.
  content: ""
  # Whether it also removes the keyspaces, roles and users that the file does not list.
  prune: false
  resources:
    requests: { cpu: 50m, memory: 64Mi }

# DoNotSchedule or ScheduleAnyway: what happens to a pod that cannot be spread evenly.
spread:
  hosts: DoNotSchedule
  zones: ScheduleAnyway
nodeSelector: {}
tolerations: []
priorityClassName: ""
# Of the nodes' pods. values-gpu.yaml has the values for GPUs.
runtimeClassName: ""

backup:
  enabled: false
  schedule: "0 2 * * *"
  # s3://bucket/prefix, or a directory in /backup, where existingClaim is mounted.
  destination: ""
  existingClaim: ""
  # A Secret whose keys become environment variables, such as AWS_ACCESS_KEY_ID.
  envSecret: ""
  # A Secret with the key `backup.key`, which encrypts the backups. Required with encryption at rest.
  keySecret: ""
  # A Secret with `ca.crt` and `backup.token`, a token with the grant `backup`. Without it the job signs in as `admin`.
  tokenSecret: ""
  # Further flags of `kvctl backup create`.
  flags: [--keep, 7d]
  resources:
    requests: { cpu: 250m, memory: 256Mi }

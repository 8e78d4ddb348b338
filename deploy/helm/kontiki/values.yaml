# docs/operate/deploy.md explains how to install, scale and upgrade.

# The number of pods, each of which runs one node. Decommission nodes before you lower it.
# `kontiki replicas set` changes the number of copies of the data.
replicaCount: 3

# The number of pods that create the cluster, from 1 to 3. It never changes. With 0, it is replicaCount at the first install,
# but at most 3. Tools that use `helm template` cannot look that up later, so set it before you scale a cluster with fewer.
founders: 0

# Creates the cluster from a backup, if the volumes are empty. These are the options of `kontiki restore`.
restore:
  # s3://BUCKET/PREFIX with credentials in envFrom or extraEnv, or a path in extraVolumeMounts.
  from: ""
  # If `from` holds several backups: latest, a time, or the name of one.
  at: ""
  history: ""
  # Such as --replicas=5. If the servers have --level-max, give it here too.
  extraArgs: []

# The pods mount their volumes but run no node, so that you can run `kontiki recover`. Delete the pods after each change.
maintenance: false

image:
  # No image is published. Build deploy/Dockerfile, and push it to your registry.
  # An image of your own needs `sh` only for restore, maintenance and zoneLookup, and `curl` for zoneLookup.
  repository: kontiki
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

tls:
  # secret:       the Secret has the key `secret`, with the output of `kontiki secret`
  # certificates: the Secret has the keys `tls.crt`, `tls.key` and `ca.crt`
  # none:         there is no encryption, and every caller may do everything
  mode: secret
  # A Secret that you create. The default is the name of the StatefulSet.
  secretName: ""
  # With certificates: the name patterns that identify a node. The default matches the DNS names of the pods.
  nodeNames: []

# Serves /metrics and the console, which shows no keys, without authentication.
httpOpen: true

# Kubernetes does not allow these to change after the install. To enlarge a volume, edit its claim.
persistence:
  size: 20Gi
  # Empty for the default class.
  storageClass: ""

# Kubernetes requests as much memory as the limit, unless you give a request.
resources:
  requests:
    cpu: 500m
  limits:
    memory: 2Gi
# The memory budget of a node, such as 1536Mi. The default is half of the memory limit, which leaves half for the page cache.
memoryBudget: ""

# What the scheduler does if it cannot spread the pods evenly: DoNotSchedule or ScheduleAnyway.
spread:
  hosts: DoNotSchedule
  zones: ScheduleAnyway
  # With hosts: DoNotSchedule, pods share a host only while this many hosts are usable. Set 3 if you have three or more.
  # With 0, it is 3 once Helm has seen three hosts, and otherwise 1. `helm template` sees none.
  minHosts: 0
# The field of the pod that gives the node its --zone. The replicas of a partition are placed in different zones where possible.
# auto:          the host, and also its zone if the pod knows it, as it does from Kubernetes 1.35
# spec.nodeName: the host, which is right if all hosts are in one zone
# Empty for no zone.
zoneField: auto
# Lets pods ask the Kubernetes API for their zone, which older versions need. This creates a ClusterRole that may get nodes.
zoneLookup: false
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""

# The service for clients.
service:
  type: ClusterIP
  port: 7601
  annotations: {}

# Lets evictions take one pod at a time.
podDisruptionBudget:
  enabled: true

# How long a restarted pod must be ready before it counts as available.
minReadySeconds: 5
# A node stops within 15 s even if its disk hangs.
terminationGracePeriodSeconds: 30

# /livez succeeds while a node starts, however long that takes, so there is no startup probe.
livenessProbe:
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 3
# /readyz succeeds once a node has its replicas and they have caught up. A rolling update waits for that.
readinessProbe:
  periodSeconds: 2
  timeoutSeconds: 2
  failureThreshold: 3

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  # Makes the volume writable and the Secret readable.
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]

# More flags of `kontiki server`, such as --retention=6h.
extraArgs: []
# These have the form that they have in a pod.
extraEnv: []
envFrom: []
extraVolumes: []
extraVolumeMounts: []
podAnnotations: {}
podLabels: {}
# An existing service account. Only zoneLookup calls the Kubernetes API.
serviceAccountName: ""

# These three are part of the nodes' addresses, so do not change them after the install.
nameOverride: ""
fullnameOverride: ""
clusterDomain: cluster.local

# The notes that Helm prints list any keys that the chart doesn't know. An install fails on a few common mistakes, such
# as `snapshot` for `snapshots` (see deploy/kubernetes/README.md).

# The image in your registry, built from deploy/Dockerfile. Changing the tag triggers a rolling upgrade.
image: { repository: perdure, tag: "" } # the tag defaults to the chart's version

# The program that each node runs, as a file or module in that image, such as /app/shop.py. If it is empty, the nodes
# run the image's own command.
program: ""

# Runs a program in separate pods, which you can deploy and scale without restarting the nodes. They take environment
# variables from the Secret `perdure-workers`, which must contain an API key as PERDURE_AUTH_TOKEN (see
# docs/kubernetes.md). Only `program` is required:
#   program: /app/shop.py
#   image: { repository: registry.example.com/shop, tag: "7" } # each defaults to the nodes' value
#   replicas: 2 # if unset, one pod starts, and an autoscaler or `kubectl scale` controls the count
#   args: [--processes=2] # further options for `perdure run`
#   graceSeconds: 30 # how long running steps have to finish when a pod stops
#   env: # a map, or a list as in a Kubernetes container
#     SHOP_CURRENCY: EUR
#     SHOP_PASSWORD: { valueFrom: { secretKeyRef: { name: shop, key: password } } }
#   resources: { limits: { memory: 4Gi } } # defaults to the nodes' value
# Workers also accept their own `nodeSelector`, `tolerations`, `affinity`, `priorityClassName`, `podLabels`,
# `podAnnotations`, `extraVolumes` and `extraVolumeMounts`. They don't inherit these from the nodes.
workers: {}

# The names of Secrets with credentials for your registry, such as [registry-login].
imagePullSecrets: []

# The pods' ServiceAccount. `name` refers to an existing account unless `create` is true. Without a name, the chart
# creates the account `perdure` if `create`, `annotations` or `zonesFromNodes` is set. For example:
#   annotations: { eks.amazonaws.com/role-arn: "arn:aws:iam::111122223333:role/perdure" }
serviceAccount: { name: "", create: false, annotations: {} }

# Run as user and group 10001. Set it to false on OpenShift, which assigns the user and the group of the volumes.
# Anywhere else, the nodes would then be unable to read the cluster secret.
fixedUser: true

# The number of nodes, at least three. If it is unset, a new cluster gets three, and an upgrade keeps the live count.
# If you set it below its previous value, `helm upgrade` first drains and permanently removes the highest-numbered nodes
# (see docs/kubernetes.md). With `helm template` or Argo CD, which can't see the live count, unset means three.
replicas: null

# Engine processes per pod. Each uses one CPU core, so raise `resources` to match. Before you lower this number, drain
# the processes that will be removed.
engineProcesses: 1

# Read each pod's zone from the labels of its machine. Kubernetes before 1.35 needs this for zones. It creates a
# ClusterRole that lets the pods' ServiceAccount read Node objects.
zonesFromNodes: false

# Pause rolling updates while a pod is down, and protect pods that hold data from a scale-down. It creates
# ValidatingAdmissionPolicies, which are cluster-scoped. Turn it off only if an administrator has applied
# deploy/kubernetes/base/update-policy.yaml for you.
updatePolicy: true

storage: { size: 20Gi, class: "" } # the class defaults to your cluster's default StorageClass

resources:
  requests: { cpu: 500m, memory: 1Gi }
  limits: { memory: 2Gi }

# Where the nodes run, as in a Kubernetes pod. `affinity` is added to the chart's rule of one node per machine.
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""

# Additional labels and annotations for the nodes' pods. They can't replace the chart's own.
podLabels: {}
podAnnotations: {}

# Additional volumes for the nodes' pods, and where to mount them. The chart uses the names `data`, `cluster`, `zone` and
# `kubernetes`. For example:
#   extraVolumes: [{ name: ca, configMap: { name: company-ca } }]
#   extraVolumeMounts: [{ name: ca, mountPath: /etc/company-ca, readOnly: true }]
extraVolumes: []
extraVolumeMounts: []

# The `snapshots.*` settings (see docs/configuration.md). For example:
#   destination: s3://my-bucket/perdure # or gs://my-bucket/perdure, or az://my-container/perdure
#   region: eu-central-1
snapshots: {}

# All other settings, as environment variables. Changing them triggers a rolling restart. For example:
#   PERDURE_LOG_LEVEL: debug
# Values are passed as text, so quote any that YAML would alter, such as "0123" and "1.10".
settings: {}

# The chart creates Secrets from these values. If you leave them empty, create the Secrets yourself: `perdure-cluster`
# with the key `secret`, and `perdure-credentials`, whose keys are environment variables such as AWS_ACCESS_KEY_ID,
# GOOGLE_SERVICE_ACCOUNT_KEY or AZURE_STORAGE_ACCOUNT_KEY.
# Changing `credentials` triggers a rolling restart. To rotate the cluster secret, see docs/security.md.
# After changing a Secret that you created yourself, run `kubectl rollout restart statefulset/perdure`.
secrets: { cluster: "", credentials: {} }

# Exposes the ingress outside the Kubernetes cluster. Callers need an API key, unless the port is open: check with
# `perdure auth status`.
ingress: { host: "", class: "", tlsSecret: "", annotations: {} }

# Allows all nodes to run on one machine, for testing with kind or minikube. Your own `affinity` still applies.
oneMachine: false

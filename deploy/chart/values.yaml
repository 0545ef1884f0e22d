# The image of your registry, made with deploy/Dockerfile. A new tag upgrades the nodes one by one.
image: { repository: perdure, tag: "" } # by default, the tag is the version of the chart

# The names of Secrets with credentials for that registry, such as [registry-login].
imagePullSecrets: []

# The pods' ServiceAccount. `name` refers to an existing account unless `create` is true. Without a name, the chart
# creates the account `perdure` if `create`, `annotations` or `zonesFromNodes` is set. For example:
#   annotations: { eks.amazonaws.com/role-arn: "arn:aws:iam::111122223333:role/perdure" }
serviceAccount: { name: "", create: false, annotations: {} }

# Run as user and group 10001. Set it to false on OpenShift, which assigns the user and the group of the volumes.
fixedUser: true

# Three nodes at least. Drain a node before you remove it: docs/kubernetes.md.
replicas: 3

# Engine processes per pod. Each uses one CPU core, so raise `resources` to match. Drain a process before you lower it.
engineProcesses: 1

# Read each pod's zone from the labels of its machine. Kubernetes before 1.35 needs this for zones. It creates a
# ClusterRole that lets the pods' ServiceAccount read Node objects.
zonesFromNodes: false

# Pause rolling updates while a pod is down. It creates a ValidatingAdmissionPolicy, which is cluster-scoped. Turn it
# off only if an administrator has applied deploy/kubernetes/base/update-policy.yaml for you.
updatePolicy: true

storage: { size: 20Gi, class: "" } # by default, the storage class is that of your Kubernetes

resources:
  requests: { cpu: 500m, memory: 1Gi }
  limits: { memory: 2Gi }

# Settings whose names begin with `snapshots.`: docs/configuration.md. For example:
#   destination: s3://my-bucket/perdure
#   region: eu-central-1
snapshots: {}

# All other settings, as environment variables. A change restarts the nodes one by one. For example:
#   PERDURE_WORKER__TRIM_DELAY: 10s
settings: {}

# The chart makes Secrets of these. Without them, it expects Secrets that you have made: `perdure-cluster`, which
# has the key `secret`, and `perdure-credentials`, whose keys are environment variables, such as AWS_ACCESS_KEY_ID.
# A change of `credentials` restarts the nodes one by one. To change the cluster secret, see docs/security.md.
secrets: { cluster: "", credentials: {} }

# Calls from outside of the Kubernetes cluster. Without an API key, everybody who reaches the host may call.
ingress: { host: "", class: "", tlsSecret: "", annotations: {} }

# For trials with kind or minikube: all nodes may run on one machine.
oneMachine: false

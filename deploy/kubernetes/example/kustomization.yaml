# Copy this folder, edit the copy, and apply it: docs/kubernetes.md describes each step.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: perdure
resources:
  - namespace.yaml
  - ../base
components:
  - ../components/metadata-backup
  - ../components/zones           # not needed on Kubernetes 1.35 and later
  # - ../components/monitoring    # requires the Prometheus Operator
  # - ../components/one-machine   # for testing with kind or minikube
  # - ../components/tls           # requires cert-manager; list it last

# The image in your registry. Changing the tag triggers a rolling upgrade.
images:
  - { name: perdure, newName: registry.example.com/perdure, newTag: 0.14.0 }

# Settings for all nodes (see docs/configuration.md). Changing them triggers a rolling restart.
configMapGenerator:
  - name: perdure-settings
    literals:
      - PERDURE_SNAPSHOTS__DESTINATION=s3://my-bucket/perdure
      - PERDURE_SNAPSHOTS__REGION=eu-central-1
      # - PERDURE_ENGINE_PROCESSES=4   # per pod; each needs a CPU core and its own memory

patches:
  - target: { kind: StatefulSet, name: perdure }
    patch: |
      - op: add
        path: /spec/volumeClaimTemplates/0/spec/storageClassName
        value: fast-ssd
      - op: replace
        path: /spec/template/spec/containers/0/resources/limits/memory
        value: 4Gi

# The `zones` component's binding is cluster-scoped. This appends the namespace to its name, so that installations in
# different namespaces don't overwrite each other's. A component can't do that, because it doesn't see the namespace.
replacements:
  - source: { kind: StatefulSet, name: perdure, fieldPath: metadata.namespace }
    targets:
      - select: { kind: ClusterRoleBinding, name: perdure-zones }
        fieldPaths: [metadata.name]
        options: { delimiter: ":", index: 1 }

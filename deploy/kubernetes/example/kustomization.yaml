# Copy this folder, edit the copy, and apply it: docs/kubernetes.md describes each step.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: perdure
resources:
  - namespace.yaml
  - ../base
components:
  - ../components/metadata-backup
  - ../components/zones           # not needed from Kubernetes 1.35 on
  # - ../components/monitoring    # with the Prometheus Operator
  # - ../components/one-machine   # for trials with kind or minikube
  # - ../components/tls           # with cert-manager; after the others

# The image of your registry. A new tag upgrades the nodes one by one.
images:
  - { name: perdure, newName: registry.example.com/perdure, newTag: 0.6.0 }

# Settings of all nodes: docs/configuration.md has their names. A change restarts the nodes one by one.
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

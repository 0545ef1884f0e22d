# Allows all nodes to run on one machine, for testing with kind or minikube.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: { kind: StatefulSet, name: perdure }
    patch: |
      - { op: remove, path: /spec/template/spec/affinity }
      - { op: replace, path: /spec/template/spec/containers/0/resources/requests, value: { cpu: 100m, memory: 256Mi } }

# Three nodes with default settings. For production, copy the example/ folder and add your own settings.
# kubectl create secret generic perdure-cluster --from-literal=secret="$(openssl rand -base64 32)"
# kubectl apply -k deploy/kubernetes
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - base

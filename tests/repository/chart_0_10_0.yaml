# A release of the chart 0.10.0: that chart's defaults, the release's values, and what they rendered
# apart from the manifests of deploy/kubernetes/base.
defaults:
  image: {repository: perdure, tag: ''}
  program: ''
  workers: {}
  imagePullSecrets: []
  serviceAccount:
    name: ''
    create: false
    annotations: {}
  fixedUser: true
  replicas: null
  engineProcesses: 1
  zonesFromNodes: false
  updatePolicy: true
  storage: {size: 20Gi, class: ''}
  resources:
    requests: {cpu: 500m, memory: 1Gi}
    limits: {memory: 2Gi}
  snapshots: {}
  settings: {}
  secrets:
    cluster: ''
    credentials: {}
  ingress:
    host: ''
    class: ''
    tlsSecret: ''
    annotations: {}
  oneMachine: false
values:
  image: {repository: registry.example.com/shop, tag: 7}
  program: /app/shop.py
  imagePullSecrets: [login]
  serviceAccount:
    annotations: {eks.amazonaws.com/role-arn: role}
  engineProcesses: 2
  snapshots: {destination: 's3://my-bucket/perdure'}
  secrets:
    credentials: {AWS_ACCESS_KEY_ID: key}
  workers:
    program: /app/gpu.py
    replicas: 2
    args: [--processes=2]
    env:
      LIMIT: 1000000
      DEBUG: false
      EMPTY: ''
      PRICES: {value: 3}
node_metadata:
  annotations: {checksum/credentials: df9ec62eb2b65f8a58f3e07a80d57cad8ad7a141da06e4d0acd51227d3a9e825,
    checksum/settings: 0e407b4394882cefb31ab825c6a13415e17e59f0b3b5b074d3dc35c0c94761ab, kubectl.kubernetes.io/default-container: perdure}
  labels: {app.kubernetes.io/name: perdure}
workers:
  apiVersion: apps/v1
  kind: Deployment
  metadata:
    name: perdure-workers
    labels: {app.kubernetes.io/name: perdure-workers}
  spec:
    replicas: 2
    strategy:
      rollingUpdate: {maxUnavailable: 0}
    selector:
      matchLabels: {app.kubernetes.io/name: perdure-workers}
    template:
      metadata:
        labels: {app.kubernetes.io/name: perdure-workers}
      spec:
        terminationGracePeriodSeconds: 60
        automountServiceAccountToken: false
        enableServiceLinks: false
        imagePullSecrets:
        - {name: login}
        securityContext:
          fsGroup: 10001
          fsGroupChangePolicy: OnRootMismatch
          runAsGroup: 10001
          runAsNonRoot: true
          runAsUser: 10001
          seccompProfile: {type: RuntimeDefault}
        serviceAccountName: perdure
        containers:
        - name: workers
          image: registry.example.com/shop:7
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
          args: [run, /app/gpu.py, '--connect=http://perdure.shop:8080', '--ready-address=:5122', --grace=30,
            --processes=2]
          envFrom:
          - secretRef: {name: perdure-workers}
          env:
          - {name: DEBUG, value: 'false'}
          - {name: EMPTY, value: ''}
          - {name: LIMIT, value: '1000000'}
          - {name: PRICES, value: '{"value":3}'}
          ports:
          - {name: ready, containerPort: 5122}
          readinessProbe:
            httpGet: {path: /ready, port: ready}
            timeoutSeconds: 5
            periodSeconds: 2
          resources:
            limits: {memory: 2Gi}
            requests: {cpu: 500m, memory: 1Gi}

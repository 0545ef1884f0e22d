# Three nodes, an S3-compatible store for their snapshots, and a sample service. In this folder:
#   openssl rand -base64 32 > cluster.secret
#   docker compose up --build --wait
# Your own program runs in the nodes if you make an image with it (README.md), and name that below in place of
# `perdure`, with `command: server /app/shop.py`. The sample service is at an address instead, as those of other
# SDKs are, and has to be registered:
#   curl localhost:9071/deployments --json '{"uri": "http://greeter:9080"}'
#   curl localhost:8081/Greeter/greet --json '"Ada"'
# Each node accepts calls, on ports 8081, 8082 and 8083. Their admin ports are 9071, 9072 and 9073. Only
# this machine can reach them, so they need no API key.
x-node: &node
  image: perdure
  pull_policy: never
  restart: unless-stopped
  # PERDURE_SHUTDOWN_TIMEOUT for running requests, then half a minute to hand over the partitions.
  stop_grace_period: 2m
  secrets: [cluster]
  depends_on: { store: { condition: service_healthy } }
x-store: &store
  AWS_ACCESS_KEY_ID: perdure
  AWS_SECRET_ACCESS_KEY: only-for-this-machine
x-environment: &environment
  PERDURE_CLUSTER_NAME: compose
  # PERDURE_ENGINE_PROCESSES: "4" # per container, to use more than one core
  PERDURE_CLUSTER__MEMBERS: "node-1=node-1:5123, node-2=node-2:5123, node-3=node-3:5123"
  PERDURE_CLUSTER__SECRET_FILE: /run/secrets/cluster
  PERDURE_ADMIN__ACCESS: open # only this machine can reach the port: remove it if you publish more
  PERDURE_SNAPSHOTS__DESTINATION: s3://perdure/compose
  PERDURE_SNAPSHOTS__ENDPOINT_URL: http://store:8333
  PERDURE_SNAPSHOTS__REGION: us-east-1
  PERDURE_SNAPSHOTS__PATH_STYLE: "true"
  <<: *store

services:
  node-1:
    <<: *node
    # Builds the image for all three nodes. Parallel builds of the same image can fail.
    build: { context: .., dockerfile: deploy/Dockerfile }
    environment:
      <<: *environment
      PERDURE_NODE_NAME: node-1
      PERDURE_INGRESS__ADVERTISED_ADDRESS: http://node-1:8080 # for services that write to streams
    volumes: ["node-1:/var/lib/perdure"]
    ports: ["127.0.0.1:8081:8080", "127.0.0.1:9071:9070"]
  node-2:
    <<: *node
    environment:
      <<: *environment
      PERDURE_NODE_NAME: node-2
      PERDURE_INGRESS__ADVERTISED_ADDRESS: http://node-2:8080 # for services that write to streams
    volumes: ["node-2:/var/lib/perdure"]
    ports: ["127.0.0.1:8082:8080", "127.0.0.1:9072:9070"]
  node-3:
    <<: *node
    environment:
      <<: *environment
      PERDURE_NODE_NAME: node-3
      PERDURE_INGRESS__ADVERTISED_ADDRESS: http://node-3:8080 # for services that write to streams
    volumes: ["node-3:/var/lib/perdure"]
    ports: ["127.0.0.1:8083:8080", "127.0.0.1:9073:9070"]
  store:
    image: docker.io/chrislusf/seaweedfs:4.48
    # Creates the bucket at its start. The store's processes reach each other at the address after -ip.
    command: >-
      mini -dir=/data -bucket=perdure -ip=store -ip.bind=0.0.0.0
      -master.telemetry=false -admin.ui=false -webdav=false -s3.port.iceberg=0
    environment: *store
    volumes: ["store:/data"]
    healthcheck:
      test: ["CMD-SHELL", "http_proxy= wget -q -O /dev/null http://127.0.0.1:8333/healthz"]
      interval: 2s
      start_period: 30s
  greeter:
    image: python:3.13-slim
    command: sh -c "pip install --quiet restate-sdk hypercorn && exec python -m examples.python.greeter"
    environment: { PORT: "9080", HOST: 0.0.0.0 }
    working_dir: /service
    volumes: ["../examples:/service/examples:ro"]
    # The SDK handles SIGTERM itself, so hypercorn wouldn't stop.
    stop_signal: SIGINT
    healthcheck:
      test: ["CMD-SHELL", "python -c \"import socket; socket.create_connection(('127.0.0.1', 9080))\""]
      interval: 5s
      start_period: 2m

secrets:
  cluster:
    file: ./cluster.secret

volumes:
  node-1:
  node-2:
  node-3:
  store:

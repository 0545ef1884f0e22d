# Three nodes, an S3-compatible store for their snapshots, and a sample service. Run this in the deploy folder:
#   openssl rand -base64 32 > cluster.secret
#   chmod 644 cluster.secret
#   docker compose up --build --wait
# shop/compose.yaml extends these nodes to run the README's shop.py.
# To run your own program on the nodes, build an image that contains it (see README.md), use that image below instead of
# `perdure`, and set `command: server /app/shop.py`. The sample service listens on its own address, like services
# written with other SDKs, so you have to register it:
#   curl localhost:9071/deployments --json '{"uri": "http://greeter:9080"}'
#   curl localhost:8081/Greeter/greet --json '"Ada"'
# The nodes accept calls on ports 8081, 8082 and 8083, and their admin ports are 9071, 9072 and 9073. These ports are
# only reachable from this machine, so they don't require an API key.
x-node: &node
  image: perdure
  pull_policy: never
  restart: unless-stopped
  # Allows PERDURE_SHUTDOWN_TIMEOUT for in-flight requests, plus 30 seconds to hand over partitions.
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
  # Remove these two to require API keys, and before you publish the ports beyond this machine.
  PERDURE_INGRESS__ACCESS: open
  PERDURE_ADMIN__ACCESS: open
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
    # Creates the bucket on startup. The store's processes use the -ip address to reach each other.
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

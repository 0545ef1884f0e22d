# The cluster of ../compose.yaml, with the README's shop.py on every node. See ../README.md for the commands.
# It is a separate project with its own volumes, so the example can't replace a service of an existing cluster.
name: perdure-shop

x-program: &program
  command: server /app/shop.py
  volumes:
    - &source ../../examples/python:/app:ro

services:
  node-1:
    <<: *program
    extends: { file: ../compose.yaml, service: node-1 }
  node-2:
    <<: *program
    extends: { file: ../compose.yaml, service: node-2 }
  node-3:
    <<: *program
    extends: { file: ../compose.yaml, service: node-3 }
  node-4:
    <<: *program
    extends: { file: ../compose.yaml, service: node-3 }
    profiles: [extra] # starts only on request: docker compose up --wait node-4
    environment:
      PERDURE_NODE_NAME: node-4
      PERDURE_INGRESS__ADVERTISED_ADDRESS: http://node-4:8080
      PERDURE_CLUSTER__ADVERTISED_ADDRESS: node-4:5123 # it isn't in PERDURE_CLUSTER__MEMBERS
    volumes: ["node-4:/var/lib/perdure", *source]
    ports: !override ["127.0.0.1:8084:8080", "127.0.0.1:9074:9070"]
  store:
    extends: { file: ../compose.yaml, service: store }

secrets:
  cluster:
    file: ./cluster.secret

volumes:
  node-1:
  node-2:
  node-3:
  node-4:
  store:

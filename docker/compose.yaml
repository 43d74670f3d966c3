# A cluster of three nodes. See docs/operating/docker.md.
#
#   openssl rand -hex 32 > docker/cluster-secret && chmod 644 docker/cluster-secret    # readable by the container's user
#   docker compose -f docker/compose.yaml up --build
#
# The nodes may start in any order: all have the same --join list, whose first node founds the cluster once
# all three have said that they have none.
#
# Any Redis client may use 127.0.0.1:6379, 6380 or 6381. A cluster-aware client starts from node-1:7379, and
# learns the ports 7379 and 9379 of node-1, node-2 and node-3: run it in the network `larder`.
name: larder

x-node: &node
  image: larder
  networks: [larder]
  secrets: [cluster-secret]
  restart: unless-stopped
  # Longer than --shutdown-grace: a stopping node transfers its leaderships and writes a checkpoint.
  stop_grace_period: 60s

services:
  node-1:
    <<: *node
    # One service builds the image for all, so that no two builds write the same tag at once.
    build:
      context: ..
      dockerfile: docker/Dockerfile
    hostname: node-1
    command:
      - serve
      - --bind=0.0.0.0 -::
      - --data-dir=/data
      - --cluster-secret-file=/run/secrets/cluster-secret
      - --join=node-1:16379
      - --join=node-2:16379
      - --join=node-3:16379
      - --advertise-client=node-1:6379
      - --advertise-cluster=node-1:7379
      - --advertise-peer=node-1:16379
      - --maxmemory=512mb
      - --maxmemory-protect=@queues
      # Reached through published ports of this machine only; set a password before publishing them further.
      - --protected-mode=no
    ports: ["127.0.0.1:6379:6379", "127.0.0.1:8379:8379"]
    volumes: ["node-1:/data"]

  node-2:
    <<: *node
    hostname: node-2
    command:
      - serve
      - --bind=0.0.0.0 -::
      - --data-dir=/data
      - --cluster-secret-file=/run/secrets/cluster-secret
      - --join=node-1:16379
      - --join=node-2:16379
      - --join=node-3:16379
      - --advertise-client=node-2:6379
      - --advertise-cluster=node-2:7379
      - --advertise-peer=node-2:16379
      - --maxmemory=512mb
      - --maxmemory-protect=@queues
      - --protected-mode=no
    ports: ["127.0.0.1:6380:6379", "127.0.0.1:8380:8379"]
    volumes: ["node-2:/data"]

  node-3:
    <<: *node
    hostname: node-3
    command:
      - serve
      - --bind=0.0.0.0 -::
      - --data-dir=/data
      - --cluster-secret-file=/run/secrets/cluster-secret
      - --join=node-1:16379
      - --join=node-2:16379
      - --join=node-3:16379
      - --advertise-client=node-3:6379
      - --advertise-cluster=node-3:7379
      - --advertise-peer=node-3:16379
      - --maxmemory=512mb
      - --maxmemory-protect=@queues
      - --protected-mode=no
    ports: ["127.0.0.1:6381:6379", "127.0.0.1:8381:8379"]
    volumes: ["node-3:/data"]

networks:
  larder:

volumes:
  node-1:
  node-2:
  node-3:

secrets:
  cluster-secret:
    file: cluster-secret

# An agent that registers containers on the same Docker host by their labels. Run from the project directory:
#   docker compose build                                               # builds the kvstore image
#   docker compose -f examples/containers.yml up --scale web=3
#   docker compose -f examples/containers.yml exec registry kvstore service get web
#   docker compose -f examples/containers.yml down
name: kvstore-containers

x-kvstore: &kvstore
  image: kvstore:compile-${KVSTORE_COMPILE:-0}
  tmpfs: [/var/lib/kvstore]     # so that no volume is left behind

services:
  registry:
    <<: *kvstore
    command:
      - serve
      - --data-dir=/tmp/data
      - --listen-client-urls=http://0.0.0.0:2379
      - --advertise-client-urls=http://registry:2379
      - --log-format=console
  agent:
    <<: *kvstore
    user: root                  # for access to the Docker socket
    command: [agent, containers, "--endpoints=registry:2379", --network=shop]
    volumes: ["/var/run/docker.sock:/var/run/docker.sock"]
    healthcheck: {disable: true}
    depends_on: [registry]
  web:
    <<: *kvstore                # any image works; this one includes Python
    entrypoint: [python3, -m, http.server, "8000", --directory=/srv]
    init: true
    healthcheck: {disable: true}
    labels:
      kvstore.service: web
      kvstore.port: "8000"
      kvstore.check.http: /
    depends_on: [agent]         # so `docker compose down` stops it before the agent

networks:
  default: {name: shop}

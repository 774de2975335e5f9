# A three-member cluster on one host. Run `docker compose up --build`, then
#   kvstore --endpoints 127.0.0.1:2379,127.0.0.1:22379,127.0.0.1:32379 put greeting hello
# The image is pure Python. `KVSTORE_COMPILE=1 docker compose up --build` uses the compiled build instead, which handles
# 20 to 40% more key-value requests and registrations, but takes about 15 minutes to compile on a slow two-core host.
# Client ports are published on the loopback address only; data lives in named volumes. They also serve HTTP, and
# are published a second time, so that the web UI is at http://127.0.0.1:2381/ as after `make run`.
# `docker compose --profile demo up --build` adds a service in three languages and a client that calls it
# (examples/demo). Then, in another terminal:
#   docker compose kill -s KILL greeting-perl       # `caller` fails over to the other instances
#   dig +short @127.0.0.1 -p 8600 greeting.default.svc.kv.local SRV
# `docker compose --profile monitoring up --build` adds Prometheus with the alert rules (deploy/monitoring),
# at http://127.0.0.1:9090/alerts.

x-member: &member
  # Each build has its own tag, so that changing the variable never starts the other build's image.
  image: &image kvstore:compile-${KVSTORE_COMPILE:-0}
  pull_policy: never                    # n1 builds it
  restart: unless-stopped
  networks: [cluster]
  environment:
    HEALTH_PATH: /health                                                      # `up --wait` waits for a quorum
    KVSTORE_AUTO_COMPACTION_QUOTA_PERCENT: ${KVSTORE_COMPACTION_PERCENT:-}    # empty for the default
    KVSTORE_PEER_CERT_FILE: /certs/pki/member.pem
    KVSTORE_PEER_KEY_FILE: /certs/pki/member.key
    KVSTORE_PEER_TRUSTED_CA_FILE: /certs/pki/members-ca.pem
    KVSTORE_PEER_SKIP_CLIENT_SAN_VERIFICATION: "true"                         # containers' addresses change
    KVSTORE_PEER_ALLOW_UNAUTHENTICATED: ${KVSTORE_PLAINTEXT_PEERS:+true}      # for volumes with http peer URLs
  depends_on:
    certs: {condition: service_completed_successfully}
  stop_grace_period: 15s

# A demo application. Its agent registers it, and deregisters it before stopping it.
x-greeting: &greeting
  image: *image
  pull_policy: never
  profiles: [demo]
  networks: [cluster]
  volumes: ["./examples/demo:/demo:ro"]
  tmpfs: [/var/lib/kvstore]             # so that no unnamed volume is left behind
  environment: {HOST: 0.0.0.0}
  healthcheck: {disable: true}
  stop_grace_period: 15s
  depends_on: [n1, n2, n3]

services:
  n1:
    <<: *member
    # Only one service builds the image, because Docker without BuildKit would build it once for each.
    build:
      context: .
      args:
        KVSTORE_COMPILE: ${KVSTORE_COMPILE:-0}
      network: host
    hostname: n1
    command:
      - serve
      - --name=n1
      - --data-dir=/var/lib/kvstore/data
      - --listen-client-urls=http://0.0.0.0:2379
      - --advertise-client-urls=http://127.0.0.1:2379
      - --listen-peer-urls=https://0.0.0.0:2380${KVSTORE_PLAINTEXT_PEERS:+,http://0.0.0.0:2380}
      - --initial-advertise-peer-urls=https://n1:2380
      - --initial-cluster=n1=https://n1:2380,n2=https://n2:2380,n3=https://n3:2380
      - --initial-cluster-token=kvstore-compose
      - --listen-dns=0.0.0.0:8600
    ports:
      - "127.0.0.1:2379:2379"
      - "127.0.0.1:2381:2379"
      - "127.0.0.1:8600:8600/udp"
      - "127.0.0.1:8600:8600/tcp"
    volumes: ["n1:/var/lib/kvstore", "certs:/certs:ro"]
  n2:
    <<: *member
    hostname: n2
    command:
      - serve
      - --name=n2
      - --data-dir=/var/lib/kvstore/data
      - --listen-client-urls=http://0.0.0.0:2379
      - --advertise-client-urls=http://127.0.0.1:22379
      - --listen-peer-urls=https://0.0.0.0:2380${KVSTORE_PLAINTEXT_PEERS:+,http://0.0.0.0:2380}
      - --initial-advertise-peer-urls=https://n2:2380
      - --initial-cluster=n1=https://n1:2380,n2=https://n2:2380,n3=https://n3:2380
      - --initial-cluster-token=kvstore-compose
      - --listen-dns=0.0.0.0:8600
    ports: ["127.0.0.1:22379:2379", "127.0.0.1:22381:2379"]
    volumes: ["n2:/var/lib/kvstore", "certs:/certs:ro"]
  n3:
    <<: *member
    hostname: n3
    command:
      - serve
      - --name=n3
      - --data-dir=/var/lib/kvstore/data
      - --listen-client-urls=http://0.0.0.0:2379
      - --advertise-client-urls=http://127.0.0.1:32379
      - --listen-peer-urls=https://0.0.0.0:2380${KVSTORE_PLAINTEXT_PEERS:+,http://0.0.0.0:2380}
      - --initial-advertise-peer-urls=https://n3:2380
      - --initial-cluster=n1=https://n1:2380,n2=https://n2:2380,n3=https://n3:2380
      - --initial-cluster-token=kvstore-compose
      - --listen-dns=0.0.0.0:8600
    ports: ["127.0.0.1:32379:2379", "127.0.0.1:32381:2379"]
    volumes: ["n3:/var/lib/kvstore", "certs:/certs:ro"]
  certs:                                # creates and renews the certificate with which members authenticate each other
    image: *image
    pull_policy: never
    network_mode: none
    command: [cert, init, /var/lib/kvstore/pki, --host=n1, --host=n2, --host=n3, --write-out=json]
    volumes: ["certs:/var/lib/kvstore"]
    healthcheck: {disable: true}
  greeting-python:
    <<: *greeting
    hostname: greeting-python
    command:
      - agent
      - run
      - --endpoints=n1:2379,n2:2379,n3:2379
      - --service=greeting
      - --id=python
      - --port=8080
      - --check=/
      - --check-interval=1s
      - --ttl=3s
      - --grace=10s
      - --
      - python3
      - /demo/greet.py
      - "8080"
  greeting-perl:
    <<: *greeting
    hostname: greeting-perl
    command:
      - agent
      - run
      - --endpoints=n1:2379,n2:2379,n3:2379
      - --service=greeting
      - --id=perl
      - --port=8080
      - --check=/
      - --check-interval=1s
      - --ttl=3s
      - --grace=10s
      - --
      - perl
      - /demo/greet.pl
      - "8080"
  greeting-shell:
    <<: *greeting
    hostname: greeting-shell
    command:
      - agent
      - run
      - --endpoints=n1:2379,n2:2379,n3:2379
      - --service=greeting
      - --id=shell
      - --port=8080
      - --check=/
      - --check-interval=1s
      - --ttl=3s
      - --grace=10s
      - --
      - perl
      - /demo/inetd.pl
      - "8080"
      - sh
      - /demo/greet.sh
  caller:
    <<: *greeting
    entrypoint: [python3, /demo/call.py]
    command: ["--endpoints=n1:2379,n2:2379,n3:2379"]
    init: true                          # forwards the stop signal
    depends_on: [greeting-python, greeting-perl, greeting-shell]
  prometheus:
    image: prom/prometheus:v3.5.0
    profiles: [monitoring]
    restart: unless-stopped
    networks: [cluster]
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
    ports: ["127.0.0.1:9090:9090"]
    volumes: ["./deploy/monitoring:/etc/prometheus:ro", "prometheus:/prometheus"]
    depends_on: [n1, n2, n3]

networks:
  cluster: {}

volumes:
  n1: {}
  n2: {}
  n3: {}
  certs: {}
  prometheus: {}

# Three nodes and Prometheus on one machine: docker compose --file deploy/compose.yaml up --detach --wait
# It needs KONTIKI_SECRET, from the environment or from the file deploy/.env.

name: kontiki

x-credentials: &credentials
  KONTIKI_SECRET: "${KONTIKI_SECRET:?make one with `openssl rand -hex 32`, and keep it in deploy/.env}"
  # With 1, callers without credentials are admitted too, until the cluster is closed.
  KONTIKI_INSECURE: "${KONTIKI_INSECURE:-}"

x-node: &node
  image: kontiki:0.1.14
  # The service n1 builds the image.
  pull_policy: never
  command:
    - server
    - --data=/var/lib/kontiki/node
    - --listen=0.0.0.0:7601
    - --http=0.0.0.0:7611
    - --http-open
    - --members=n1:7601,n2:7601,n3:7601
  healthcheck:
    test: [CMD, kontiki, status, --local]
    interval: 5s
    timeout: 15s
    retries: 3
    start_period: 1m
  restart: unless-stopped
  # A node stops within 15 s even if its disk hangs.
  stop_grace_period: 30s
  # The node takes half of this as its memory budget.
  mem_limit: 1g
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  n1:
    <<: *node
    build:
      context: ..
      dockerfile: deploy/Dockerfile
    environment: {<<: *credentials, KONTIKI_ADVERTISE: "n1:7601"}
    ports: ["127.0.0.1:7601:7601", "127.0.0.1:7611:7611"]
    volumes: ["n1:/var/lib/kontiki"]

  n2:
    <<: *node
    environment: {<<: *credentials, KONTIKI_ADVERTISE: "n2:7601"}
    ports: ["127.0.0.1:7602:7601", "127.0.0.1:7612:7611"]
    volumes: ["n2:/var/lib/kontiki"]

  n3:
    <<: *node
    environment: {<<: *credentials, KONTIKI_ADVERTISE: "n3:7601"}
    ports: ["127.0.0.1:7603:7601", "127.0.0.1:7613:7611"]
    volumes: ["n3:/var/lib/kontiki"]

  prometheus:
    image: prom/prometheus:v3.5.0
    command:
      - --config.file=/etc/prometheus/compose.yml
      - --storage.tsdb.path=/prometheus
    restart: unless-stopped
    ports: ["127.0.0.1:9090:9090"]
    volumes: ["./prometheus:/etc/prometheus:ro", "prometheus:/prometheus"]

volumes:
  n1:
  n2:
  n3:
  prometheus:

# A swarm on this machine: an auxiliary peer and several peers, one of them with a slow uplink. See docs/tutorial.md#a-swarm-of-containers.
#
#   docker compose up --build --scale peer=4
#   docker compose --profile watch up --build        with Prometheus and Grafana, http://localhost:3000

x-node: &node
  image: peerloom
  init: true
  restart: on-failure:10  # bounded, since an invalid setting fails every time
  stop_grace_period: 2m
  logging: &log  # rotate logs so that they cannot fill the disk
    driver: json-file
    options: {max-size: 10m, max-file: "3"}
  volumes:
    - data:/data

x-peer: &peer
  <<: *node
  pull_policy: never  # the organizer service builds the image
  entrypoint: [python, -P, /opt/peerloom/slot.py]
  depends_on:
    organizer:
      condition: service_completed_successfully
  environment:
    OMP_NUM_THREADS: 1  # avoids oversubscribing the cores

services:
  organizer:  # exits once it has signed the run
    <<: *node
    build:
      context: ..
      dockerfile: compose/Dockerfile
    restart: "no"
    entrypoint: [python, -P, /opt/peerloom/organize.py]
    command: [/run.toml, /data, auxiliary]
    volumes:
      - data:/data
      - {type: bind, source: "${RUN:-./run.toml}", target: /run.toml, read_only: true}

  auxiliary:  # also the bootstrap node
    <<: *peer
    command: [/data/auxiliary, peer, auxiliary, "@/data/appointment"]

  peer:
    <<: *peer
    command:
      - /data/peer
      - peer
      - join
      - --run=/data/run.toml
      - --bootstrap
      - "@/data/address"
      - --metrics=0.0.0.0:9464

  slow-peer:
    <<: *peer
    command:
      - /data/slow-peer
      - peer
      - join
      - --run=/data/run.toml
      - --bootstrap
      - "@/data/address"
      - --metrics=0.0.0.0:9464
      - --max-upload=1Mbit
      - --no-lan  # The limit would not apply to the other containers, which are on its local network.

  prometheus:
    image: prom/prometheus:v3.5.0
    profiles: [watch]
    logging: *log
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - prometheus:/prometheus

  grafana:
    image: grafana/grafana:12.1.0
    profiles: [watch]
    logging: *log
    ports: ["127.0.0.1:3000:3000"]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /var/lib/grafana/dashboards/swarm.json
    volumes:
      - ./grafana/datasource.yml:/etc/grafana/provisioning/datasources/peerloom.yml:ro
      - ./grafana/dashboards.yml:/etc/grafana/provisioning/dashboards/peerloom.yml:ro
      - ./grafana/swarm.json:/var/lib/grafana/dashboards/swarm.json:ro
      - grafana:/var/lib/grafana

volumes:
  data:
  prometheus:
  grafana:

# Adds a service of your own to the testbed (docs/own-service.md). Paths are relative to docker-compose.yml.

services:
  mine:
    image: ${SERVICE_IMAGE:-my-service:local}
    build:
      context: examples/service
      args: {BROKER_IMAGE: "${BROKER_IMAGE:-iroh-broker:local}"}
    # `broker lab supervise --` is needed only for faults that kill or pause the service.
    command: [broker, lab, supervise, --, python3, service.py, "@/tickets/hub1"]
    volumes: ["tickets:/tickets:ro"]
    tmpfs: [/tmp, /data]
    networks: {lab: {aliases: [guest]}}  # Prometheus scrapes port 9464 of every container with this alias
    depends_on: {hub1: {condition: service_healthy}}

  # Kills, pauses and cuts off the service from inside its namespaces, taking turns with chaos1 and chaos2.
  chaos-mine:
    image: ${TOOLS_IMAGE:-iroh-broker-tools:local}
    pull_policy: never
    profiles: [chaos]
    network_mode: service:mine
    pid: service:mine
    cap_drop: [ALL]
    cap_add: [NET_ADMIN, KILL, DAC_OVERRIDE]
    entrypoint: [tini, -s, --, python3, -m, broker]
    command: [lab, havoc, mine, --guest, --seed, "${CHAOS_SEED:-1}", --rest, "${CHAOS_REST:-15}", --rounds, "${CHAOS_ROUNDS:-0}", --scenario-file, /scenarios.toml, --shared, /targets]
    environment: {BROKER_LAB_SCENARIOS: "${GUEST_SCENARIOS:-}", BROKER_LAB_STRICT: "${CHAOS_STRICT:-0}"}
    healthcheck: {disable: true}
    volumes: ["targets:/targets", {type: bind, source: "${GUEST_FILE:-/dev/null}", target: /scenarios.toml, read_only: true}]
    tmpfs: [/tmp, /data, /tickets]
    depends_on: {tools: {condition: service_completed_successfully}, mine: {condition: service_started}}

# Adds a service of your own to the testbed (docs/uses/testbed.md). Paths are relative to docker-compose.yml.

services:
  mine:
    image: ${SERVICE_IMAGE:-my-service:local}
    build:
      context: examples/service
      args: {BROKER_IMAGE: "${BROKER_IMAGE:-iroh-broker:local}"}
    # `broker lab supervise --` is needed only for faults that kill or pause the service.
    command: [broker-line, broker, lab, supervise, --, python3, service.py, "@/tickets/hub1"]
    volumes: ["tickets:/tickets:ro", "lines:/lines"]
    tmpfs: [/tmp, /data, "/dev/net:dev"]
    networks: {lab: {aliases: [guest]}}  # Prometheus scrapes port 9464 of every container with this alias
    depends_on: {hub1: {condition: service_healthy}}
    # These, `broker-line`, /lines and /dev/net give the service an emulated line (docs/uses/fault-injection.md).
    environment: [TESTBED_LINE=GUEST, GUEST_DELAY, GUEST_LOSS, GUEST_UPLINK]
    cap_add: [NET_ADMIN, MKNOD]
    device_cgroup_rules: ["c 10:200 rw"]
    sysctls: {net.ipv4.ip_forward: "1", net.ipv4.ip_early_demux: "0"}

  # Kills, pauses and cuts off the service from inside its namespaces, taking turns with chaos1 and chaos2.
  chaos-mine:
    image: ${TOOLS_IMAGE:-iroh-broker-tools:local}
    pull_policy: never
    profiles: [chaos]
    network_mode: service:mine
    pid: service:mine
    cap_drop: [ALL]
    cap_add: [NET_ADMIN, KILL, DAC_OVERRIDE]
    security_opt: ["label=disable"]  # SELinux would deny GUEST_FILE and CHAOS_REPORTS
    entrypoint: [tini, -s, --, python3, -m, broker]
    command: [lab, havoc, mine, --guest, --seed, "${CHAOS_SEED:-1}", --rest, "${CHAOS_REST:-15}", --rounds, "${CHAOS_ROUNDS:-0}", --scenario-file, /scenarios.toml, --shared, /targets, --output, /reports/mine.json]
    environment: {BROKER_LAB_SCENARIOS: "${GUEST_SCENARIOS:-}", BROKER_LAB_STRICT: "${CHAOS_STRICT:-0}"}
    healthcheck: {disable: true}
    volumes: ["targets:/targets", "${CHAOS_REPORTS:-chaos-reports}:/reports", "lines:/lines", {type: bind, source: "${GUEST_FILE:-/dev/null}", target: /scenarios.toml, read_only: true}]
    tmpfs: [/tmp, /data, /tickets]
    depends_on: {tools: {condition: service_completed_successfully}, mine: {condition: service_started}}

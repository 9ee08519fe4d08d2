# The testbed: a cluster of two hubs, nodes that generate traffic, an observer that checks it, Prometheus and Grafana.
#
#   docker-compose up --build --scale spoke=10          (or: docker compose up ...)
#   docker-compose --profile nat up --build             adds a hub and nodes behind routers, a relay between them
#   Grafana http://127.0.0.1:3000   Prometheus http://127.0.0.1:9090   a hub's metrics http://127.0.0.1:9464/metrics
#
# This file uses only features that both Compose 1.29 and v2 support. Variables select the base images, for machines
# that cannot pull any (tests/testbed/images.sh builds replacements). Tickets are files in a volume, not part of an image.

x-bare: &bare
  restart: unless-stopped
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 15s

x-broker: &broker
  <<: *bare
  image: ${BROKER_IMAGE:-iroh-broker:local}
  build: &build
    context: .
    target: runtime
    args: &arguments
      BASE_IMAGE: ${BASE_IMAGE:-debian:bookworm-slim}
      BUILD_IMAGE: ${BUILD_IMAGE:-rust:1.95-slim-bookworm}
  networks: [lab]

# A hub that receives SIGKILL is restarted inside its container, so that the service that shares its network and PID
# namespaces (chaos1, chaos2) keeps running. Any other exit ends the container.
x-hub: &hub
  <<: *broker
  entrypoint:
    - tini
    - -g
    - --
    - bash
    - -c
    - >-
      trap : TERM INT; while python3 -m broker "$$@"; status=$$?; [ $$status = 137 ]; do
      echo "the hub was killed; restarting" >&2; done; exit $$status
    - broker
  healthcheck: &frequent
    interval: 1s
    timeout: 2s
    retries: 30
    test: ["CMD", "bash", "-c", "exec 3<>/dev/tcp/127.0.0.1/9464 && printf 'GET /readyz HTTP/1.0\r\n\r\n' >&3 && head -n 1 <&3 | grep -q ' 200 '"]

x-tools: &tools
  <<: *bare
  image: ${TOOLS_IMAGE:-iroh-broker-tools:local}
  build:
    context: .
    target: tools
    args: *arguments
  user: root

# Unused volumes of the image are replaced with a tmpfs. Otherwise each new container would leave a volume behind.
x-router: &router
  <<: *tools
  profiles: [nat]
  tmpfs: [/tmp, /data, /tickets]
  cap_add: [NET_ADMIN]
  sysctls: {net.ipv4.ip_forward: "1"}
  entrypoint: [tini, --, python3, -m, broker, lab, router, relay, --nat]
  healthcheck: {disable: true}
  depends_on: [relay]

# A service behind a router. It sets its default route as root, then drops all privileges before it starts.
x-behind: &behind
  <<: *tools
  profiles: [nat]
  cap_add: [NET_ADMIN, SETUID, SETGID, SETPCAP]
  entrypoint:
    - bash
    - -ec
    - >-
      ip route replace default via "$$(getent hosts $$ROUTER | cut -d ' ' -f 1)";
      BROKER_RELAYS=$$(cat /tickets/relay.url);
      export BROKER_RELAYS BROKER_RELAY_CA=/tickets/relay.pem;
      exec setpriv --reuid broker --regid broker --clear-groups --inh-caps=-all --bounding-set=-all
      tini -- python3 -m broker "$$@"
    - broker

services:
  hub1:
    <<: *hub
    command: [hub, --open, --name, hub1, --data, /data, --bind, "0.0.0.0:4433", --http, "0.0.0.0:9464", --ticket-file, /tickets/hub1]
    volumes: ["hub1:/data", "tickets:/tickets"]
    ports: ["127.0.0.1:${HUB_PORT:-9464}:9464"]

  # Creates the invite with which hub2 joins the cluster, using the admin key in hub1's data directory. A new invite is
  # created only when hub1's key changes, which happens if its volume is new and this one is not. The ticket cannot be
  # used to detect that, because it changes with hub1's addresses. No node can read the invite.
  invite:
    <<: *broker
    restart: "no"
    healthcheck: {disable: true}
    entrypoint: [bash, -c]
    command:
      - sha256sum < /data/hub.key > /tmp/of && cmp -s /tmp/of /invites/of ||
        (python3 -m broker invite @/tickets/hub1 --key /data/admin.key --scopes realm > /tmp/invite && cp /tmp/invite /invites/hub2 && cp /tmp/of /invites/of)
    volumes: ["hub1:/data:ro", "tickets:/tickets:ro", "invites:/invites"]
    depends_on: {hub1: {condition: service_healthy}}

  hub2:
    <<: *hub
    command: [hub, --open, --name, hub2, --join, "@/invites/hub2", --data, /data, --bind, "0.0.0.0:4433", --http, "0.0.0.0:9464", --ticket-file, /tickets/hub2]
    depends_on: {invite: {condition: service_completed_successfully}}
    volumes: ["hub2:/data", "tickets:/tickets", "invites:/invites:ro"]

  spoke:
    <<: *broker
    tmpfs: [/tmp, /data]
    command: [lab, node, "@/tickets/hub1", --rate, "${SPOKE_RATE:-5}", --size, "${SPOKE_SIZE:-0}", --calls, "${SPOKE_CALLS:-1}", --http, "0.0.0.0:9464"]
    volumes: ["tickets:/tickets:ro"]
    # Nodes can wait for the ticket themselves, but fifty starting together would starve the starting hub of CPU.
    depends_on: {hub1: {condition: service_healthy}}
    deploy:
      replicas: ${SPOKES:-10}

  observer:
    <<: *broker
    tmpfs: [/tmp, /data]
    command: [lab, observer, "@/tickets/hub1", "lab.>", --http, "0.0.0.0:9464"]
    volumes: ["tickets:/tickets:ro"]

  # The profile `chaos`: repeatedly injects faults into the hub with the most nodes, and checks the outcome. It shares
  # the hub's network and PID namespaces and has no access to the Docker engine, so it cannot affect anything else.
  chaos1: &chaos
    <<: *tools
    profiles: [chaos]
    cap_add: [NET_ADMIN, KILL]
    network_mode: service:hub1
    pid: service:hub1
    entrypoint: [tini, -s, --, python3, -m, broker]
    command: [lab, havoc, hub1, --seed, "${CHAOS_SEED:-1}", --rest, "${CHAOS_REST:-15}", --http, "0.0.0.0:9465", --shared, /targets]
    environment: {BROKER_LAB_SCENARIOS: "${CHAOS_SCENARIOS:-}"}
    healthcheck: {disable: true}
    volumes: ["targets:/targets"]
    depends_on: &both {hub1: {condition: service_healthy}, hub2: {condition: service_healthy}}

  chaos2:
    <<: *chaos
    network_mode: service:hub2
    pid: service:hub2
    command: [lab, havoc, hub2, --seed, "${CHAOS_SEED:-1}", --rest, "${CHAOS_REST:-15}", --http, "0.0.0.0:9465", --shared, /targets]
    depends_on: *both

  # The profile `nat`: a hub and nodes behind two routers that drop unsolicited packets, and a relay on a public network.
  # Connections start through the relay and become direct if the routers allow it. HOME_NAT and AWAY_NAT are
  # port-keeping, symmetric or udp-blocked. Prometheus is attached to every network but does not route between them.
  relay:
    <<: *broker
    profiles: [nat]
    networks: [public]
    entrypoint: [tini, --, bash, -ec]
    command:
      - >-
        address=$$(hostname -i);
        python3 -m broker lab certificate /data relay $$address;
        cp /data/ca.pem /tickets/relay.pem; echo https://$$address:3340 > /tickets/relay.url;
        exec python3 -m broker relay --open --bind 0.0.0.0:3340 --name $$address --http 0.0.0.0:9464
        --tls-cert /data/relay.pem --tls-key /data/relay.key
    volumes: ["relay:/data", "tickets:/tickets"]
    healthcheck: *frequent

  home-router:
    <<: *router
    networks: [public, home]
    command: ["${HOME_NAT:-port-keeping}"]

  away-router:
    <<: *router
    networks: [public, away]
    command: ["${AWAY_NAT:-port-keeping}"]

  home-hub:
    <<: *behind
    networks: [home]
    environment: {ROUTER: home-router}
    command: [hub, --open, --name, home-hub, --data, /data, --bind, "0.0.0.0:4433", --http, "0.0.0.0:9464", --ticket-file, /tickets/home-hub]
    volumes: ["home-hub:/data", "tickets:/tickets"]
    healthcheck: *frequent
    depends_on: {relay: {condition: service_healthy}, home-router: {condition: service_started}}

  away-spoke:
    <<: *behind
    networks: [away]
    tmpfs: [/tmp, /data]
    environment: {ROUTER: away-router}
    command: [lab, node, "@/tickets/home-hub", --rate, "${SPOKE_RATE:-5}", --size, "${SPOKE_SIZE:-0}", --calls, "${SPOKE_CALLS:-1}", --http, "0.0.0.0:9464"]
    volumes: ["tickets:/tickets:ro"]
    depends_on: {home-hub: {condition: service_healthy}, away-router: {condition: service_started}}
    deploy:
      replicas: ${AWAY_SPOKES:-3}

  away-observer:
    <<: *behind
    networks: [away]
    tmpfs: [/tmp, /data]
    environment: {ROUTER: away-router}
    command: [lab, observer, "@/tickets/home-hub", "lab.>", --http, "0.0.0.0:9464"]
    volumes: ["tickets:/tickets:ro"]
    depends_on: {home-hub: {condition: service_healthy}, away-router: {condition: service_started}}

  # The lookback is short because, after `down` and `up`, queries return the previous nodes for that long.
  prometheus:
    image: ${PROMETHEUS_IMAGE:-prom/prometheus:v2.55.1}
    command: [--config.file=/etc/prometheus/prometheus.yml, --storage.tsdb.path=/prometheus, --storage.tsdb.retention.time=2d, --enable-feature=exemplar-storage, --query.lookback-delta=10s]
    restart: unless-stopped
    read_only: true
    cap_drop: [ALL]
    init: true
    volumes: ["./grafana/prometheus:/etc/prometheus:ro", "prometheus:/prometheus", "targets:/targets:ro"]
    ports: ["127.0.0.1:${PROMETHEUS_PORT:-9090}:9090"]
    networks: [lab, public, home, away]

  grafana:
    <<: *bare
    image: ${GRAFANA_IMAGE:-grafana/grafana:11.4.0}
    # Anonymous read-only access. Login is disabled, so Grafana's well-known default password is useless.
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_AUTH_BASIC_ENABLED: "false"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/overview.json
    volumes:
      - ./grafana/provisioning:/etc/grafana/provisioning:ro
      - ./grafana/dashboards:/etc/grafana/dashboards:ro
      - grafana:/var/lib/grafana
    ports: ["127.0.0.1:${GRAFANA_PORT:-3000}:3000"]
    networks: [lab]

networks:
  lab:
  public:
  home:
  away:

volumes:
  hub1:
  hub2:
  tickets:
  invites:
  targets:
  relay:
  home-hub:
  prometheus:
  grafana:

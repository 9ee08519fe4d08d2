# The testbed: a cluster of two hubs on Redis, nodes that publish, call and work through a queue, an observer that
# checks that every event arrives, a device in a network of its own, Prometheus and Grafana.
# docs/uses/testbed.md is its manual. Use Docker Engine 28.3.3 or later: older ones can let the LAN reach its ports.
#
#   docker compose up --build
#   Grafana http://127.0.0.1:3000   Console http://127.0.0.1:9464   Prometheus http://127.0.0.1:9090
#
# This file uses only features that Compose 1.29 has too. hub1 builds the broker's image and `tools` the one
# with network tools; every other service that uses one of them depends on its builder, and does not try to pull it.
# The builders have no `pull_policy`, because Compose 1.29 and Podman accept different names for the default one.

x-bare: &bare
  restart: unless-stopped
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 15s

x-broker: &broker
  <<: *bare
  image: &broker-image ${BROKER_IMAGE:-iroh-broker:local}
  pull_policy: never
  networks: [lab]

# What a container needs for an emulated line (docs/uses/fault-injection.md). Only the emulator gets capabilities: the image's
# `broker-line` starts it on demand, and runs the container's command without capabilities and with no-new-privileges.
x-line: &line
  tmpfs: [/tmp, "/dev/net:dev"]
  cap_add: [NET_ADMIN, MKNOD]
  security_opt: []
  device_cgroup_rules: ["c 10:200 rw"]  # TUN
  sysctls: {net.ipv4.ip_forward: "1", net.ipv4.ip_early_demux: "0"}

x-spoke-line: &spoke-line
  TESTBED_LINE: SPOKE
  SPOKE_DELAY: ${SPOKE_DELAY:-}
  SPOKE_LOSS: ${SPOKE_LOSS:-}
  SPOKE_UPLINK: ${SPOKE_UPLINK:-}

x-node: &node
  <<: [*line, *broker]
  # A node takes the first key of its service that no running container has locked. A new container thus has the
  # identity of the one that it replaces, which the hubs would otherwise count as offline for good.
  entrypoint:
    - bash
    - -ec
    - |
      until key=/data/$$NODE_KEYS-$$((++n)).key; exec 8>>$$key; flock --nonblock 8; do :; done
      [ -s $$key ] || { chmod 600 $$key; openssl rand -hex 32 >&8; }
      BROKER_KEY=$${BROKER_KEY:-$$key} exec tini -- broker-line python3 -m broker "$$@"
    - broker
  # A check costs Docker as much processor time as a node uses in several seconds. Podman ignores one without `test`.
  healthcheck: {test: broker-healthcheck, interval: 30s}
  volumes: ["nodes:/data", "tickets:/tickets:ro", "lines:/lines"]
  depends_on: {hub1: {condition: service_healthy}}

x-hub: &hub
  <<: [*line, *bare]
  image: *broker-image
  networks: [lab]
  environment:
    # Everything waits for hub1, which therefore also checks the variables of the other lines before it starts.
    <<: *spoke-line
    TESTBED_LINE: HUB
    HUB_DELAY: ${HUB_DELAY:-}
    HUB_LOSS: ${HUB_LOSS:-}
    HUB_UPLINK: ${HUB_UPLINK:-}
    GUEST_DELAY: ${GUEST_DELAY:-}
    GUEST_LOSS: ${GUEST_LOSS:-}
    GUEST_UPLINK: ${GUEST_UPLINK:-}
    BROKER_CONFIG: /tmp/hub.toml
    HUB_TOML: |
      [web]  # a browser on the host arrives from Docker's gateway, without TLS
      proxies = [NETWORKS]
      origins = ["http://127.0.0.1:${HUB_PORT:-9464}", "http://localhost:${HUB_PORT:-9464}", "http://remote-gateway:8080"]
      [topics.carriers]
      "lab.broadcast" = "${BROADCAST_CARRIER:-gossip}"
      [store]
      engine = "redis://redis"
      [topics.retention]  # Redis holds all stored events in memory
      "lab.>" = {age = 300, bytes = 8_000_000}
      "lab.jobs" = {age = 0, events = 20_000}
  # NETWORKS becomes the container's own networks. The engine chooses them, so that testbeds can run side by side.
  # A SQLite store in hub1's volume moves to Redis. Either hub then sets its file aside, in /data/before-redis.
  # `lab supervise` restarts a killed hub inside its container, so that chaos1 and chaos2 survive their own faults.
  entrypoint:
    - bash
    - -ec
    - |
      networks=$$(ip -4 route show scope link | sed -E 's/([^ ]+).*/"\1",/')
      echo "$${HUB_TOML/NETWORKS/$$networks}" > /tmp/hub.toml
      if [ -e /data/topics.db ]; then
        [[ " $$* " == *" --join "* ]] || python3 -m broker store /data --move-to store.engine
        mkdir -p /data/before-redis
        mv /data/topics.db* /data/before-redis
      fi
      exec tini -- broker-line python3 -m broker lab supervise -- python3 -m broker "$$@"
    - broker
  healthcheck: &frequent {test: broker-healthcheck, interval: 3s, timeout: 10s, retries: 60}

# Unused volumes of the image are replaced with a tmpfs. Otherwise each new container would leave a volume behind.
x-tools: &tools
  <<: *bare
  image: &tools-image ${TOOLS_IMAGE:-iroh-broker-tools:local}
  pull_policy: never
  user: root
  tmpfs: [/tmp, /data, /tickets]
  depends_on: &built {tools: {condition: service_completed_successfully}}

x-router: &router
  <<: *tools
  profiles: [nat]
  cap_add: [NET_ADMIN]
  sysctls: {net.ipv4.ip_forward: "1"}
  entrypoint: [tini, --, python3, -m, broker, lab, router, relay, --nat]
  healthcheck: {disable: true}
  depends_on: [relay]

# A service behind a router. It sets its default route as root, then drops its privileges before it starts.
x-behind: &behind
  <<: [*line, *tools]
  profiles: [nat]
  cap_add: [NET_ADMIN, MKNOD, SETUID, SETGID, SETPCAP]
  entrypoint:
    - bash
    - -ec
    - >-
      ip route replace default via "$$(getent hosts $$ROUTER | cut -d ' ' -f 1)";
      BROKER_RELAYS=$$(cat /tickets/relay.url);
      export BROKER_RELAYS BROKER_RELAY_CA=/tickets/relay.pem;
      exec setpriv --reuid broker --regid broker --clear-groups --inh-caps=-all --bounding-set=-all,+net_admin,+mknod
      tini -- broker-line python3 -m broker "$$@"
    - broker

x-cluster: &cluster
  <<: *tools
  profiles: [cluster]
  user: broker
  networks: [lab]

# A reverse proxy on port 8080, for the hubs of cluster-hub or of the service that its command names.
x-proxy: &proxy
  <<: *bare
  image: ${NGINX_IMAGE:-nginx:1.26-bookworm}
  user: nobody
  stop_signal: SIGTERM  # the image's own signal waits for every WebSocket to close
  environment:
    NGINX_CONF: |
      daemon off;
      pid /tmp/nginx.pid;
      error_log stderr warn;
      events { worker_connections 4096; }
      http {
        access_log off;
        client_body_temp_path /tmp/body; proxy_temp_path /tmp/proxy;
        fastcgi_temp_path /tmp/fastcgi; uwsgi_temp_path /tmp/uwsgi; scgi_temp_path /tmp/scgi;
        resolver NAMESERVER valid=1s ipv6=off;
        server {
          listen 8080;
          location / {
            set $$hubs cluster-hub;  # without a variable, nginx would resolve the name only at its start
            proxy_pass http://$$hubs:9464;
            proxy_connect_timeout 2s;
            proxy_http_version 1.1;
            proxy_set_header Upgrade $$http_upgrade;
            proxy_set_header Connection $$http_connection;
            proxy_set_header X-Forwarded-For $$remote_addr;
          }
        }
      }
  # The first name server is the engine's own, which returns every container of a service. Podman has no fixed address for it.
  entrypoint:
    - bash
    - -ec
    - |
      nameserver=$$(awk '$$1 == "nameserver" { print ($$2 ~ /:/ ? "[" $$2 "]" : $$2); exit }' /etc/resolv.conf)
      echo "$$NGINX_CONF" | sed "s/NAMESERVER/$$nameserver/; s/cluster-hub/$${1:-cluster-hub}/" > /tmp/nginx.conf
      exec nginx -e stderr -c /tmp/nginx.conf
    - nginx

x-rollout: &rollout
  <<: *cluster
  profiles: [rollout]
  tmpfs: [/tmp, /data]
  volumes: ["tickets:/tickets:ro"]
  healthcheck: {disable: true}

services:
  redis: &redis
    <<: *bare
    image: ${REDIS_IMAGE:-redis:7.2-bookworm}
    user: redis
    command: [redis-server, --appendonly, "yes", --appendfsync, always, --save, "", --protected-mode, "no"]
    healthcheck: {<<: *frequent, test: "redis-cli ping | grep -q PONG"}
    volumes: ["redis:/data"]
    networks: [lab]

  # --advertise puts the service's name into the ticket, so that it stays valid when the container's address changes.
  hub1:
    <<: *hub
    build:
      context: .
      target: runtime
      args: &base-images
        BASE_IMAGE: ${BASE_IMAGE:-debian:bookworm-slim}
        BUILD_IMAGE: ${BUILD_IMAGE:-rust:1.100-slim-bookworm}
    command: [hub, --open, --name, hub1, --advertise, "hub1:4433", --data, /data, --bind, "0.0.0.0:4433", --http, "0.0.0.0:9464", --ticket-file, /tickets/hub1]
    volumes: ["hub1:/data", "tickets:/tickets", "lines:/lines"]
    ports: ["127.0.0.1:${HUB_PORT:-9464}:9464"]
    depends_on: {redis: {condition: service_healthy}}

  # Creates the invite with which hub2 joins the cluster, once for each name and key of hub1. No node can read it.
  invite:
    <<: *broker
    restart: "no"
    healthcheck: {disable: true}
    entrypoint: [bash, -ec]
    command:
      - |
        echo hub1 | cat - /data/hub.key | sha256sum > /tmp/of
        cmp -s /tmp/of /invites/of && exit
        broker invite @/tickets/hub1 --key /data/admin.key --scopes realm > /tmp/hub2
        cp /tmp/hub2 /tmp/of /invites
    volumes: ["hub1:/data:ro", "tickets:/tickets:ro", "invites:/invites"]
    depends_on: {hub1: {condition: service_healthy}}

  hub2:
    <<: *hub
    pull_policy: never
    command: [hub, --open, --name, hub2, --advertise, "hub2:4433", --join, "@/invites/hub2", --data, /data, --bind, "0.0.0.0:4433", --http, "0.0.0.0:9464", --ticket-file, /tickets/hub2]
    volumes: ["hub2:/data", "tickets:/tickets", "invites:/invites:ro", "lines:/lines"]
    depends_on: {invite: {condition: service_completed_successfully}}

  # Each of these nodes publishes on a topic of its own, calls other nodes, and reads the broadcast.
  spoke:
    <<: *node
    environment: {<<: *spoke-line, NODE_KEYS: spoke}
    command: [lab, node, "@/tickets/hub1", --subscribe, lab.broadcast, --rate, "${SPOKE_RATE:-5}", --size, "${SPOKE_SIZE:-0}", --calls, "${SPOKE_CALLS:-1}", --http, "0.0.0.0:9464"]
    deploy:
      replicas: ${SPOKES:-10}

  publisher:
    <<: *node
    environment: {<<: *spoke-line, NODE_KEYS: publisher}
    command: [lab, node, "@/tickets/hub1", --name, publisher, --topic, lab.broadcast, --topic, lab.jobs, --rate, "${PUBLISHER_RATE:-2}", --size, "${PUBLISHER_SIZE:-0}", --calls, "0", --http, "0.0.0.0:9464"]

  # The members of the consumer group `workers`, at the other hub.
  worker:
    <<: *node
    environment: {<<: *spoke-line, NODE_KEYS: worker}
    command: [lab, node, "@/tickets/hub2", --subscribe, lab.broadcast, --consume, lab.jobs, --rate, "0", --calls, "${SPOKE_CALLS:-1}", --http, "0.0.0.0:9464"]
    depends_on: {hub2: {condition: service_healthy}}
    deploy: {replicas: 2}

  observer:
    <<: *node
    environment: {<<: *spoke-line, NODE_KEYS: observer}
    command: [lab, observer, "@/tickets/hub1", "lab.>", --http, "0.0.0.0:9464"]

  # A device that Prometheus cannot reach, and scrapes through hub1. The gateway is the only way out of its network.
  remote-device:
    <<: *broker
    command: [sub, "ws://remote-gateway:8080/ws", remote.config, --key, /data/device.key, --allow-scrape, --http, "0.0.0.0:9464"]
    healthcheck: {disable: true}
    tmpfs: [/tmp, /tickets]
    volumes: ["remote-device:/data:ro"]
    networks: [remote]
    depends_on: {remote-enrol: {condition: service_completed_successfully}, remote-gateway: {condition: service_started}}

  remote-gateway:
    <<: *proxy
    command: [hub1]
    networks: [lab, remote]
    depends_on: {hub1: {condition: service_healthy}}

  # Admits Prometheus's token and names the device, once. It succeeds even if an override file makes hub1 refuse that.
  remote-enrol:
    <<: *broker
    restart: "no"
    healthcheck: {disable: true}
    environment: {BROKER_TICKET: "@/tickets/hub1", BROKER_KEY: /hub/admin.key}
    entrypoint: [bash, -ec]
    command:
      - |
        trap 'exit 0' EXIT
        test -s /invites/token && exit
        test -s /data/device.key || broker key new /data/device.key
        (umask 077; broker key token > /tmp/token)
        for key in /data/device.key /tmp/token; do broker ls "$$(broker invite)" topics --key $$key > /dev/null; done
        broker assign kiosk-1 "$$(broker key show /data/device.key)"
        head -n 1 /tmp/token > /invites/token
    volumes: ["hub1:/hub:ro", "tickets:/tickets:ro", "remote-device:/data", "remote-token:/invites"]
    depends_on: {hub1: {condition: service_healthy}}

  # Copies grafana/ into volumes and makes it readable, because Prometheus and Grafana are other users.
  # Where SELinux confines containers, `z` labels that directory so that they may read it.
  config:
    <<: *bare
    image: &prometheus ${PROMETHEUS_IMAGE:-prom/prometheus:v3.13.5}
    restart: "no"
    user: root
    cap_add: [DAC_OVERRIDE]
    network_mode: none
    tmpfs: [/prometheus]
    entrypoint:
      - sh
      - -ec
      - |
        # Podman gives a new volume to the first user who mounts it. If that is not remote-enrol, it must still write there.
        chmod 1777 /token 2> /dev/null || true
        cd /copy
        for d in *; do rm -rf $$d/*; cp -r /checkout/$$d/* $$d; chmod -R a+rX $$d/*; done
    volumes: ["./grafana:/checkout:ro,z", "prometheus-config:/copy/prometheus", "provisioning:/copy/provisioning", "dashboards:/copy/dashboards", "remote-token:/token"]

  # The lookback is short because, after `down` and `up`, queries return the previous nodes for that long.
  prometheus:
    image: *prometheus
    command: [--config.file=/etc/prometheus/prometheus.yml, --storage.tsdb.path=/prometheus, --storage.tsdb.retention.time=2d, --enable-feature=exemplar-storage, --query.lookback-delta=10s]
    restart: unless-stopped
    read_only: true
    cap_drop: [ALL]
    init: true
    # With these, Docker answers for services that do not run, and does not ask the host's resolver, which may fail.
    dns_opt: ["ndots:1"]
    dns_search: .
    volumes: ["prometheus-config:/etc/prometheus:ro", "prometheus:/prometheus", "targets:/targets:ro", "remote-token:/token:ro"]
    ports: ["127.0.0.1:${PROMETHEUS_PORT:-9090}:9090"]
    networks: [lab, public, home, away]
    depends_on: &configured {config: {condition: service_completed_successfully}}

  grafana:
    <<: *bare
    image: ${GRAFANA_IMAGE:-grafana/grafana:13.4.1}
    # Anonymous read-only access. Login is disabled, so Grafana's well-known default password is useless.
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_AUTH_BASIC_ENABLED: "false"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      # An update of the bundled Prometheus plugin fails on a read-only root, and leaves Grafana without that plugin.
      GF_PLUGINS_PREINSTALL_DISABLED: "true"
      GF_PLUGINS_PLUGIN_ADMIN_ENABLED: "false"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/overview.json
    volumes: ["provisioning:/etc/grafana/provisioning:ro", "dashboards:/etc/grafana/dashboards:ro", "grafana:/var/lib/grafana"]
    ports: ["127.0.0.1:${GRAFANA_PORT:-3000}:3000"]
    networks: [lab]
    depends_on: *configured

  # The remaining services run only in a profile. This one builds their image, and exits.
  tools:
    <<: *bare
    image: *tools-image
    profiles: [chaos, cluster, nat, experiment, rollout]
    build: {context: ., target: tools, args: *base-images}
    restart: "no"
    network_mode: none
    tmpfs: [/data, /tickets]
    entrypoint: ["true"]

  # `docker compose run --rm experiment --nodes 20` compares the carriers (docs/uses/experiments.md). The hub, the nodes and
  # their emulated network all run in this one container.
  experiment:
    <<: *tools
    profiles: [experiment]
    restart: "no"
    network_mode: none
    cap_add: [NET_ADMIN]
    devices: [/dev/net/tun]
    healthcheck: {disable: true}
    entrypoint: [tini, --, python3, -m, broker, lab, run]

  # `docker compose run --rm rollout` sends a file to the receivers twice: by stream, and as the hub chooses. They have a
  # hub of their own, so that its uplink carries nothing else.
  rollout:
    <<: *rollout
    restart: "no"
    entrypoint: [tini, --, broker, lab, rollout, "@/tickets/rollout-hub", --metrics, "rollout-hub:9464", --receivers, "${RECEIVERS:-10}"]
    depends_on: [receiver]

  rollout-hub:
    <<: [*line, *rollout]
    environment:
      TESTBED_LINE: ROLLOUT
      ROLLOUT_DELAY: ${ROLLOUT_DELAY:-20ms}
      ROLLOUT_LOSS: ${ROLLOUT_LOSS:-}
      ROLLOUT_UPLINK: ${ROLLOUT_UPLINK:-5Mbit}
      HUB_TOML: |
        [web]
        proxies = [NETWORKS]
        origins = ["http://127.0.0.1:${ROLLOUT_PORT:-9466}", "http://localhost:${ROLLOUT_PORT:-9466}"]
        [topics.carriers]
        "files.stream" = "stream"
    entrypoint:
      - bash
      - -ec
      - |
        networks=$$(ip -4 route show scope link | sed -E 's/([^ ]+).*/"\1",/')
        echo "$${HUB_TOML/NETWORKS/$$networks}" > /tmp/hub.toml
        exec tini -- broker-line broker "$$@"
      - broker
    command: [hub, --open, --name, rollout-hub, --config, /tmp/hub.toml, --advertise, "rollout-hub:4433", --data, /data, --bind, "0.0.0.0:4433", --http, "0.0.0.0:9464", --ticket-file, /tickets/rollout-hub]
    volumes: ["rollout-hub:/data", "tickets:/tickets"]
    ports: ["127.0.0.1:${ROLLOUT_PORT:-9466}:9464"]
    healthcheck: *frequent

  receiver:
    <<: [*line, *rollout]
    tmpfs: [/tmp, /data, "/dev/net:dev"]
    environment: *spoke-line
    entrypoint: [tini, --, broker-line, bash, -c]
    command:
      - |
        trap 'kill $$(jobs -p); wait' EXIT
        for topic in files.auto files.stream; do
          broker receive @/tickets/rollout-hub $$topic /tmp/$$topic --follow --spoke-name $$HOSTNAME &
        done
        wait -n
    depends_on: {rollout-hub: {condition: service_healthy}}
    deploy:
      replicas: ${RECEIVERS:-10}

  # The profile `chaos` (docs/uses/fault-injection.md) injects faults into the hub with the most nodes, and checks the outcome.
  # It shares the hub's network and PID namespaces and has no access to the Docker engine.
  chaos1: &chaos
    <<: *tools
    profiles: [chaos]
    restart: "no"
    cap_add: [NET_ADMIN, KILL, DAC_OVERRIDE]
    # SELinux would deny CHAOS_FILE and CHAOS_REPORTS. `z` would relabel whatever they name, which may be /dev/null or /tmp.
    security_opt: ["no-new-privileges:true", "label=disable"]
    network_mode: service:hub1
    pid: service:hub1
    entrypoint: [tini, -s, --, python3, -m, broker]
    command: [lab, havoc, hub1, --seed, "${CHAOS_SEED:-1}", --rest, "${CHAOS_REST:-15}", --rounds, "${CHAOS_ROUNDS:-0}", --scenario-file, /scenarios.toml, --shared, /targets, --output, /reports/hubs.json]
    environment: {BROKER_LAB_SCENARIOS: "${CHAOS_SCENARIOS:-}", BROKER_LAB_STRICT: "${CHAOS_STRICT:-0}"}
    healthcheck: {disable: true}
    volumes: ["targets:/targets", "${CHAOS_REPORTS:-chaos-reports}:/reports", "lines:/lines", {type: bind, source: "${CHAOS_FILE:-/dev/null}", target: /scenarios.toml, read_only: true}]
    depends_on: {<<: *built, hub1: {condition: service_healthy}, hub2: {condition: service_healthy}}

  chaos2:
    <<: *chaos
    network_mode: service:hub2
    pid: service:hub2
    command: [lab, havoc, hub2, --seed, "${CHAOS_SEED:-1}", --rest, "${CHAOS_REST:-15}", --rounds, "${CHAOS_ROUNDS:-0}", --scenario-file, /scenarios.toml, --shared, /targets, --output, /reports/hubs.json]

  # The profile `cluster`: interchangeable hubs on a Redis of their own, behind nginx, and nodes that connect through it
  # by WebSocket. `--scale cluster-hub=N` grows and shrinks it.
  cluster-redis:
    <<: *redis
    profiles: [cluster]
    volumes: ["cluster-redis:/data"]

  # Creates the cluster's secret once. Only the hubs can read it.
  cluster-secret:
    <<: *cluster
    restart: "no"
    healthcheck: {disable: true}
    entrypoint: [bash, -ec, "umask 077; test -s /data/secret || openssl rand -hex 32 > /data/secret"]
    tmpfs: [/tmp, /tickets]
    volumes: ["cluster-secret:/data"]

  # A hub has no volume of its own, so it has a new identity at each start.
  cluster-hub:
    <<: *cluster
    environment:
      HUB_TOML: |
        [web]
        proxies = [NETWORKS]
        origins = ["http://127.0.0.1:${CLUSTER_PORT:-8080}", "http://localhost:${CLUSTER_PORT:-8080}", "http://cluster-proxy:8080"]
        [store]
        engine = "redis://cluster-redis"
        [topics.retention]
        "lab.>" = {age = 300, bytes = 8_000_000}
    entrypoint:
      - bash
      - -ec
      - |
        networks=$$(ip -4 route show scope link | sed -E 's/([^ ]+).*/"\1",/')
        echo "$${HUB_TOML/NETWORKS/$$networks}" > /tmp/hub.toml
        BROKER_CLUSTER_SECRET=$$(cat /secret/secret) exec tini -- python3 -m broker "$$@"
      - broker
    command: [hub, --open, --config, /tmp/hub.toml, --bind, "0.0.0.0:4433", --http, "0.0.0.0:9464", --ticket-file, /tickets/hub]
    volumes: ["cluster-secret:/secret:ro"]
    healthcheck: *frequent
    depends_on: {cluster-secret: {condition: service_completed_successfully}, cluster-redis: {condition: service_healthy}}
    deploy:
      replicas: ${CLUSTER_HUBS:-3}

  cluster-proxy:
    <<: *proxy
    profiles: [cluster]
    ports: ["127.0.0.1:${CLUSTER_PORT:-8080}:8080"]
    networks: [lab]
    depends_on: [cluster-hub]

  cluster-spoke:
    <<: [*line, *cluster]
    tmpfs: [/tmp, /data, /tickets, "/dev/net:dev"]
    environment: *spoke-line
    command: [lab, node, "ws://cluster-proxy:8080/ws", --rate, "${SPOKE_RATE:-5}", --size, "${SPOKE_SIZE:-0}", --calls, "${SPOKE_CALLS:-1}", --http, "0.0.0.0:9464"]
    depends_on: &proxied {cluster-hub: {condition: service_healthy}, cluster-proxy: {condition: service_started}}
    deploy:
      replicas: ${CLUSTER_SPOKES:-6}

  cluster-observer:
    <<: [*line, *cluster]
    tmpfs: [/tmp, /data, /tickets, "/dev/net:dev"]
    environment: *spoke-line
    command: [lab, observer, "ws://cluster-proxy:8080/ws", "lab.>", --http, "0.0.0.0:9464"]
    depends_on: *proxied

  # The profile `nat`: a hub and nodes behind two routers that drop unsolicited packets, and a relay on a public network.
  # Connections start through the relay and become direct if the routers allow it. HOME_NAT and AWAY_NAT are
  # port-keeping, symmetric or udp-blocked. Prometheus is attached to every network but does not route between them.
  relay:
    <<: *tools
    profiles: [nat]
    user: broker
    tmpfs: [/tmp]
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
    environment: {ROUTER: home-router, TESTBED_LINE: HUB, HUB_DELAY: "${HUB_DELAY:-}", HUB_LOSS: "${HUB_LOSS:-}", HUB_UPLINK: "${HUB_UPLINK:-}"}
    command: [hub, --open, --name, home-hub, --data, /data, --bind, "0.0.0.0:4433", --http, "0.0.0.0:9464", --ticket-file, /tickets/home-hub]
    volumes: ["home-hub:/data", "tickets:/tickets"]
    healthcheck: *frequent
    depends_on: {relay: {condition: service_healthy}, home-router: {condition: service_started}}

  away-spoke:
    <<: *behind
    networks: [away]
    tmpfs: [/tmp, /data, "/dev/net:dev"]
    environment: {<<: *spoke-line, ROUTER: away-router}
    command: [lab, node, "@/tickets/home-hub", --rate, "${SPOKE_RATE:-5}", --size, "${SPOKE_SIZE:-0}", --calls, "${SPOKE_CALLS:-1}", --http, "0.0.0.0:9464"]
    volumes: ["tickets:/tickets:ro"]
    depends_on: {home-hub: {condition: service_healthy}, away-router: {condition: service_started}}
    deploy:
      replicas: ${AWAY_SPOKES:-3}

  away-observer:
    <<: *behind
    networks: [away]
    tmpfs: [/tmp, /data, "/dev/net:dev"]
    environment: {<<: *spoke-line, ROUTER: away-router}
    command: [lab, observer, "@/tickets/home-hub", "lab.>", --http, "0.0.0.0:9464"]
    volumes: ["tickets:/tickets:ro"]
    depends_on: {home-hub: {condition: service_healthy}, away-router: {condition: service_started}}

networks:
  lab:
  public:
  home:
  away:
  remote: {internal: true}

volumes:
  redis:
  hub1:
  hub2:
  nodes:
  tickets:
  invites:
  remote-device:
  remote-token:
  targets:
  chaos-reports:
  lines:
  relay:
  home-hub:
  rollout-hub:
  cluster-redis:
  cluster-secret:
  prometheus:
  prometheus-config:
  grafana:
  provisioning:
  dashboards:

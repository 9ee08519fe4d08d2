# One hub for production. It admits only its administrator and the clients that were invited (docs/operate/deployment.md).
#
#   echo HUB_HOST=hub.example.org > .env
#   docker compose up -d --wait

services:
  hub:
    image: ${BROKER_IMAGE:-iroh-broker:local}
    command:
      - hub
      - --config=/etc/broker/hub.toml
      - --data=/data
      - --ticket-file=/data/hub.ticket
      - --bind=0.0.0.0:4433
      - --http=0.0.0.0:9464
      - --advertise=${HUB_HOST:?set HUB_HOST to the name or address at which clients reach this machine}:${HUB_PORT:-4433}
    ports:
      - "${HUB_BIND:-0.0.0.0}:${HUB_PORT:-4433}:4433/udp"
      # Metrics and health checks have no login, and Docker's published ports bypass most host firewalls.
      - "${METRICS_BIND:-127.0.0.1}:${METRICS_PORT:-9464}:9464"
    volumes:
      - data:/data
      - ./config:/etc/broker:ro  # the directory, so that a reload sees a file that an editor has replaced
    tmpfs: [/tickets]
    restart: unless-stopped
    stop_grace_period: 30s
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    mem_limit: ${HUB_MEMORY:-2g}
    logging: {driver: json-file, options: {max-size: 10m, max-file: "5"}}

volumes:
  data:

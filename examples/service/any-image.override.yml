# Puts a service in any image behind an emulated line (docs/uses/fault-injection.md). The service itself gets no privileges.

services:
  theirs:
    image: ${BASE_IMAGE:-debian:bookworm-slim}
    command: [sleep, infinity]
    init: true
    network_mode: service:line
    depends_on: {line: {condition: service_healthy}}

  # Holds the network of `theirs`, so aliases and published ports belong here. Prometheus scrapes the alias `guest`.
  line:
    image: ${BROKER_IMAGE:-iroh-broker:local}
    pull_policy: never
    entrypoint: [tini, --, broker-line]
    environment: [TESTBED_LINE=GUEST, GUEST_DELAY, GUEST_LOSS, GUEST_UPLINK]
    cap_add: [NET_ADMIN, MKNOD]
    device_cgroup_rules: ["c 10:200 rw"]
    sysctls: {net.ipv4.ip_forward: "1", net.ipv4.ip_early_demux: "0"}
    volumes: ["lines:/lines"]
    tmpfs: [/data, /tickets, "/dev/net:dev"]
    networks: {lab: {aliases: [theirs]}}
    healthcheck: {test: broker-healthcheck, interval: 2s, retries: 60}
    depends_on: {hub1: {condition: service_healthy}}

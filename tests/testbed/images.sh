#!/usr/bin/env bash
# Builds replacements for public images on machines that cannot pull them: a Debian base, and on it Debian's
# Prometheus 3 (tests/prometheus3.sh), Redis and nginx.
#
# usage: images.sh          builds missing images and prints the variables for docker-compose.yml, one NAME=VALUE a line
#
# It uses this machine's own apt sources and CA certificates: such an image trusts what this machine trusts, so it is
# never to be pushed. A second run takes seconds: the file systems are cached outside the checkout.
set -euo pipefail

readonly BASE=local/debian:bookworm-slim PROMETHEUS=local/prometheus:3 REDIS=local/redis:debian NGINX=local/nginx:debian
readonly CACHE=${XDG_CACHE_HOME:-$HOME/.cache}/iroh-broker/images
readonly CERTIFICATES=/etc/ssl/certs/ca-certificates.crt

say() { echo "$*" >&2; }

need_tools() {
    command -v mmdebstrap >/dev/null && command -v zstd >/dev/null && return
    if [ "$(id -u)" != 0 ]; then
        say "mmdebstrap and zstd are needed. As root, type: apt-get install --no-install-recommends mmdebstrap zstd"
        exit 1
    fi
    apt-get update -qq
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends mmdebstrap zstd >/dev/null
}

# The machine's own certificates go in, so that apt, pip and cargo inside `docker build` reach what this machine reaches.
# mmdebstrap gets its own process group, because on failure it kills its whole group, which would include our caller.
bootstrap() {
    local file sources=()
    UNFINISHED=$(mktemp "$CACHE/base.XXXXXX")  # unique, so that an interrupted run does not block later ones
    trap 'rm -f "$UNFINISHED"' EXIT
    for file in /etc/apt/sources.list /etc/apt/sources.list.d/debian.sources /etc/apt/sources.list.d/debian.list; do
        if [ -s "$file" ]; then sources+=("$file"); fi
    done
    # shellcheck disable=SC2016  # $1 is mmdebstrap's
    setsid --wait mmdebstrap --quiet --variant=minbase --include=ca-certificates \
        --aptopt='Acquire::Check-Valid-Until "false"' \
        --dpkgopt='path-exclude=/usr/share/man/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
        --dpkgopt='path-exclude=/usr/share/doc/*' \
        --customize-hook='if ls /usr/local/share/ca-certificates/*.crt >/dev/null 2>&1; then
            cp /usr/local/share/ca-certificates/*.crt "$1"/usr/local/share/ca-certificates/
            chroot "$1" update-ca-certificates >/dev/null 2>&1; fi' \
        bookworm - "${sources[@]}" | zstd -q -3 >"$UNFINISHED"
    mv "$UNFINISHED" "$CACHE/base.tar.zst"
}

make_base() {
    docker image inspect "$BASE" >/dev/null 2>&1 && return
    mkdir -p "$CACHE"
    if [ ! -s "$CACHE/base.tar.zst" ]; then
        say "building $BASE: a minute or two the first time"
        need_tools
        bootstrap
    fi
    zstd -dc "$CACHE/base.tar.zst" | docker import \
        -c 'CMD ["bash"]' -c 'ENV PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin' \
        -c "ENV SSL_CERT_FILE=$CERTIFICATES PIP_CERT=$CERTIFICATES CARGO_HTTP_CAINFO=$CERTIFICATES" - "$BASE" >/dev/null
}

# Uid 100 owns the volumes of earlier replacements, which had Debian's user `prometheus`.
make_prometheus() {
    local programs
    docker image inspect "$PROMETHEUS" >/dev/null 2>&1 && return
    say "building $PROMETHEUS"
    programs=$("$(dirname "${BASH_SOURCE[0]}")/../prometheus3.sh")
    docker build --quiet --tag "$PROMETHEUS" --file - "$programs" >/dev/null <<DOCKERFILE
FROM $BASE
RUN mkdir /prometheus && chown 100 /prometheus
USER 100
VOLUME ["/prometheus"]
EXPOSE 9090
ENTRYPOINT ["/usr/bin/prometheus"]
COPY prometheus promtool /usr/bin/
DOCKERFILE
}

# Like the public image, it keeps its files in /data, has the user redis, and runs the command that it is given.
make_redis() {
    docker image inspect "$REDIS" >/dev/null 2>&1 && return
    say "building $REDIS"
    docker build --quiet --tag "$REDIS" - >/dev/null <<DOCKERFILE
FROM $BASE
RUN apt-get update -qq && apt-get install -y -qq --no-install-recommends redis-server && rm -rf /var/lib/apt/lists/* \
    && mkdir -p /data && chown redis: /data
USER redis
VOLUME ["/data"]
WORKDIR /data
EXPOSE 6379
CMD ["redis-server", "--protected-mode", "no"]
DOCKERFILE
}

make_nginx() {
    docker image inspect "$NGINX" >/dev/null 2>&1 && return
    say "building $NGINX"
    docker build --quiet --tag "$NGINX" - >/dev/null <<DOCKERFILE
FROM $BASE
RUN apt-get update -qq && apt-get install -y -qq --no-install-recommends nginx && rm -rf /var/lib/apt/lists/*
DOCKERFILE
}

docker info >/dev/null 2>&1 || { say "\`docker info\` failed: no Docker engine is running, or this user may not use it"; exit 3; }
make_base
make_prometheus
make_redis
make_nginx
echo "BASE_IMAGE=$BASE"
echo "BUILD_IMAGE=$BASE"
echo "PROMETHEUS_IMAGE=$PROMETHEUS"
echo "REDIS_IMAGE=$REDIS"
echo "NGINX_IMAGE=$NGINX"

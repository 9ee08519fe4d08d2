# A container image that runs any `broker` command, such as a hub or a testbed node.
#
# Both base images are arguments, so that this also works on machines that cannot pull (tests/testbed/images.sh).
# BuildKit is not needed: Compose 1.29 uses the old builder.
ARG BASE_IMAGE=debian:bookworm-slim
ARG BUILD_IMAGE=rust:1.95-slim-bookworm

# --- Install the wheel and its dependencies in /opt/broker ------------------------------------------------------------
FROM ${BUILD_IMAGE} AS build
RUN apt-get update -qq \
    && apt-get install -y -qq --no-install-recommends gcc libc6-dev python3 python3-pip python3-venv \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .
# A prebuilt wheel in dist/ saves minutes, but must be newer than the sources. Without one, the wheel is built here.
RUN if wheel=$(ls -t dist/*.whl 2>/dev/null | head -n 1) && [ -n "$wheel" ]; then \
        newer=$(find broker gossip_ext pyproject.toml -type f -newer "$wheel" | head -n 1); \
        if [ -n "$newer" ]; then echo "$newer is newer than $wheel: rebuild the wheel or remove it" >&2; exit 1; fi; \
    else \
        python3 -m venv /tmp/maturin && /tmp/maturin/bin/pip install --quiet 'maturin~=1.16' \
        && /tmp/maturin/bin/maturin build --release --out dist; \
    fi
RUN python3 -m pip install --quiet --no-compile --target /opt/broker dist/*.whl \
    && find /opt/broker -name '*.so' -exec strip --strip-unneeded {} + \
    && rm -rf /opt/broker/bin

# --- The runtime image: Python, tini, the broker and an unprivileged user ---------------------------------------------
FROM ${BASE_IMAGE} AS runtime
RUN apt-get update -qq \
    && apt-get install -y -qq --no-install-recommends python3 tini \
    && rm -rf /var/lib/apt/lists/* /var/cache/apt /var/cache/debconf/*-old /usr/share/doc /usr/share/man \
    && useradd --system --uid 10001 --home-dir /data --shell /usr/sbin/nologin broker \
    && mkdir /data /tickets /invites && chown broker: /data /tickets /invites
COPY --from=build /opt/broker /opt/broker
RUN printf '#!/bin/sh\nexec python3 -m broker "$@"\n' > /usr/local/bin/broker && chmod +x /usr/local/bin/broker
ENV PYTHONPATH=/opt/broker PYTHONDONTWRITEBYTECODE=1 PYTHONUNBUFFERED=1
USER broker
# Named volumes inherit the owner of the directory that they are mounted on.
VOLUME ["/data", "/tickets"]
EXPOSE 4433/udp 9464/tcp
# The check uses bash, not Python: it runs every few seconds in up to fifty containers and must be cheap.
HEALTHCHECK --interval=5s --timeout=2s --start-period=10s --retries=3 \
    CMD ["bash", "-c", "exec 3<>/dev/tcp/127.0.0.1/9464 && printf 'GET /readyz HTTP/1.0\\r\\n\\r\\n' >&3 && head -n 1 <&3 | grep -q ' 200 '"]
ENTRYPOINT ["tini", "--", "python3", "-m", "broker"]
CMD ["--help"]

# --- The runtime image plus network tools, for fault injection and routers (docker-compose.yml) -----------------------
FROM runtime AS tools
USER root
RUN apt-get update -qq \
    && apt-get install -y -qq --no-install-recommends iproute2 nftables \
    && rm -rf /var/lib/apt/lists/* /var/cache/apt /var/cache/debconf/*-old /usr/share/doc /usr/share/man \
    && mkdir /targets

# --- The default target of `docker build .` ---------------------------------------------------------------------------
FROM runtime

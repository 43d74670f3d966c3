# Larder in a small image: docker build -f docker/Dockerfile -t larder .
FROM rust:1.100-slim-bookworm AS build
RUN apt-get update \
    && apt-get install -y --no-install-recommends gcc libc6-dev redis-tools \
    && rm -rf /var/lib/apt/lists/* \
    && rustup component add llvm-tools
WORKDIR /src
COPY . .
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/src/target \
    program=$(server/package/optimize) \
    && cp "$program" /usr/local/bin/larder

FROM debian:bookworm-slim
# curl is for the hooks of the Helm chart and of statefulset.yaml, redis-tools for the health check `redis-cli ping`.
RUN apt-get update \
    && apt-get install -y --no-install-recommends curl redis-tools \
    && rm -rf /var/lib/apt/lists/*
# OpenShift runs the image as an arbitrary user in the group root.
RUN groupadd --system --gid 999 larder \
    && useradd --system --uid 999 --gid larder --home-dir /data --no-create-home larder \
    && install -d -o larder -g root -m 770 /data
COPY --from=build /usr/local/bin/larder /usr/local/bin/larder
# Numeric, so that Kubernetes can verify runAsNonRoot.
USER 999:999
WORKDIR /data
VOLUME /data
# Client, cluster, peer, HTTP.
EXPOSE 6379 7379 9379 16379 8379
# Liveness of this node alone. Readiness is /readyz on the HTTP port.
HEALTHCHECK --interval=5s --timeout=3s --start-period=30s --retries=6 \
    CMD ["larder", "health"]
# A member of a cluster needs its secret: docker run -e LARDER_CLUSTER_SECRET=... larder
# A node starts no child processes, so it can run as PID 1. SIGTERM starts a clean shutdown.
STOPSIGNAL SIGTERM
ENTRYPOINT ["larder"]
CMD ["serve", "--bind", "0.0.0.0", "-::", "--data-dir", "/data"]

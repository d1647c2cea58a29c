# The node image. There are three ways to build it:
#
#   docker build -f docker/Dockerfile -t ultrakv:local .                     builds the binary from source
#   docker build -f docker/Dockerfile -t ultrakv:local --target prebuilt .   copies docker/bin/ultrakv
#   ... --build-arg BASE_IMAGE=... --build-arg RUST_IMAGE=...                uses other base images (glibc 2.36 or later)
#
# The build stage comes after the prebuilt stage, so that builders that process the file in order skip it for
# --target prebuilt.
ARG BASE_IMAGE=debian:bookworm-slim
ARG RUST_IMAGE=rust:1.100-bookworm

# The common base: an unprivileged user without a shell, its data directory, and mount points for a certificate volume
# and a socket volume that this user can write to.
FROM ${BASE_IMAGE} AS runtime
# Further Debian packages. RDMA needs "libibverbs1 ibverbs-providers".
ARG PACKAGES=""
RUN [ -z "$PACKAGES" ] || { apt-get update && apt-get install -y --no-install-recommends $PACKAGES && rm -rf /var/lib/apt/lists; }
# The user id is fixed, so that files on the host (tokens, certificates) can be assigned to it.
RUN groupadd --system --gid 10001 ultrakv \
 && useradd --system --uid 10001 --gid 10001 --home-dir /var/lib/ultrakv --shell /usr/sbin/nologin ultrakv \
 && install -d -o 10001 -g 10001 -m 0700 /var/lib/ultrakv /certs \
 && install -d -o 10001 -g 10001 -m 0755 /run/ultrakv
LABEL org.opencontainers.image.title="UltraKV" \
      org.opencontainers.image.description="A distributed KV cache for transformer inference" \
      org.opencontainers.image.licenses="Apache-2.0 OR MIT"
# A loopback listener is unreachable from outside a container. These addresses require auth.token_file, and TLS or
# auth.allow_plain. The node refuses to start without them. That is intended, so none is set here.
ENV ULTRAKV_HTTP__BIND=0.0.0.0:7800 \
    ULTRAKV_ADMIN__BIND=0.0.0.0:7801
EXPOSE 7800 7801 7802/udp 7803
VOLUME ["/var/lib/ultrakv"]
WORKDIR /var/lib/ultrakv
USER 10001:10001
STOPSIGNAL SIGTERM
# /readyz needs no token. The start period allows for loading a large model.
HEALTHCHECK --interval=5s --timeout=5s --start-period=2m --retries=3 CMD ["ultrakv", "health", "--ready"]
ENTRYPOINT ["ultrakv"]
CMD ["start"]

# A binary that was built elsewhere. This image has no licence notices, so publish the default one instead.
FROM runtime AS prebuilt
COPY docker/bin/ultrakv /usr/local/bin/ultrakv

# A binary from source.
FROM ${RUST_IMAGE} AS build
RUN command -v python3 || { apt-get update && apt-get install -y --no-install-recommends python3; }
WORKDIR /src
COPY . .
RUN python3 -I python/notices.py >THIRD-PARTY-NOTICES.txt
# For `ultrakv --version`, because the context has no git repository.
ARG BUILD_COMMIT
RUN cargo build --release --locked -p ultrakv-node --bin ultrakv

FROM runtime AS node
# CA certificates, for HTTPS to model hubs and external model servers.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/ca-certificates.crt
COPY --from=build /src/LICENSE-APACHE /src/LICENSE-MIT /src/THIRD-PARTY-NOTICES.txt /usr/local/share/doc/ultrakv/
COPY --from=build /src/target/release/ultrakv /usr/local/bin/ultrakv

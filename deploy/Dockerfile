# Build from the root of the repository: docker build --file deploy/Dockerfile --tag kontiki:0.1.14 .

# Both stages use the same Debian release, because the program links to its C and C++ libraries.
FROM rust:1.100-slim-bookworm AS build
RUN apt-get update \
    && apt-get install --yes --no-install-recommends g++ libclang-dev make \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .
# The commit that `kontiki --version` shows: --build-arg BUILD_COMMIT=$(git rev-parse --short HEAD)
ARG BUILD_COMMIT
# The caches keep RocksDB between builds, and scripts/cxx shortens its first one.
RUN --mount=type=cache,target=/usr/local/cargo/registry,sharing=locked \
    --mount=type=cache,target=/src/target,sharing=locked \
    PATH="/src/scripts/cxx:$PATH" cargo build --locked --profile dist --package kontiki-cli \
    && strip --strip-debug -o /usr/local/bin/kontiki target/dist/kontiki

FROM debian:bookworm-slim
LABEL org.opencontainers.image.title="Kontiki" \
      org.opencontainers.image.description="A partitioned, Raft-replicated key-value store" \
      org.opencontainers.image.licenses="MIT OR Apache-2.0"
# The chart's zoneLookup needs curl.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates curl libstdc++6 \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --gid 10001 kontiki \
    && useradd --uid 10001 --gid 10001 --home-dir /var/lib/kontiki --no-create-home --shell /usr/sbin/nologin kontiki \
    && install --directory --owner 10001 --group 10001 --mode 0750 /var/lib/kontiki /data
COPY LICENSE-APACHE LICENSE-MIT /usr/share/doc/kontiki/
COPY --from=build /usr/local/bin/kontiki /usr/local/bin/kontiki

# Kubernetes can verify `runAsNonRoot` only for a numeric user.
USER 10001:10001
VOLUME /var/lib/kontiki
EXPOSE 7601 7611
ENTRYPOINT ["kontiki"]
# Variables and a settings file override these flags. The data is below the mount point, where a file system may keep entries of its own.
CMD ["server", "--default-data=/var/lib/kontiki/node", "--default-listen=0.0.0.0:7601", "--default-http=0.0.0.0:7611"]

# Follows etcd's image layout (binaries in /usr/local/bin, no entrypoint) and includes /bin/sh and
# mv.
#   docker build -f packaging/Dockerfile -t etcd .
# Without a daemon: cargo xtask release image
FROM docker.io/library/rust:1.100-bookworm AS build
WORKDIR /src
COPY . .
RUN cargo build --profile published --locked --bins -p oxetcd-etcd -p oxetcd-etcdctl -p oxetcd-etcdutl

FROM docker.io/library/debian:bookworm-slim
COPY --from=build /src/target/published/etcd /src/target/published/etcdctl /src/target/published/etcdutl \
    /src/target/published/etcd-dump-logs /usr/local/bin/
WORKDIR /var/lib/etcd/
EXPOSE 2379 2380
# Exec form, so that etcd runs as PID 1, receives SIGTERM and exits with code 0.
CMD ["/usr/local/bin/etcd"]

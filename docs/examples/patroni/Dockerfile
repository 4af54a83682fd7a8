FROM debian:13-slim
RUN apt-get update \
    && apt-get install -y --no-install-recommends postgresql-17 patroni python3-etcd etcd-server etcd-client \
    && install -d -o postgres -g postgres /data
ENV PATH=/usr/lib/postgresql/17/bin:$PATH
USER postgres

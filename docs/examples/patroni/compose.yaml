# PostgreSQL with synchronous replication and automatic failover, on three hosts or more. See docs/guides/database.md.
# etcd has no authentication, so every service on this stack's network can control the failover.
name: ha

services:
  etcd:
    build: .
    command: etcd --data-dir /data/etcd --listen-peer-urls http://0.0.0.0:2380 --listen-client-urls http://0.0.0.0:2379
    environment:
      ETCD_NAME: "etcd{{.Task.Slot}}"
      ETCD_INITIAL_ADVERTISE_PEER_URLS: "http://{{.Task.Slot}}.etcd:2380"
      ETCD_ADVERTISE_CLIENT_URLS: "http://{{.Task.Slot}}.etcd:2379"
      ETCD_INITIAL_CLUSTER: etcd1=http://1.etcd:2380,etcd2=http://2.etcd:2380,etcd3=http://3.etcd:2380
      # Only the first deploy sets `new`. After that, an empty member must join the others.
      ETCD_INITIAL_CLUSTER_STATE: ${ETCD_STATE:-existing}
      ETCD_AUTO_COMPACTION_RETENTION: 1h
      ETCD_PRE_VOTE: "true"
    volumes: ["etcd:/data"]
    labels: { shoal.probe.ready: "http://:2379/health" }
    deploy:
      replicas: 3
      labels: { shoal.backup: none }
    x-shoal: { group: true }

  pg:
    build: .
    init: true
    command: patroni /patroni.yml
    environment:
      PATRONI_NAME: "pg{{.Task.Slot}}"
      PATRONI_RESTAPI_CONNECT_ADDRESS: "{{.Task.Slot}}.pg:8008"
      PATRONI_RESTAPI_USERNAME: patroni
      PATRONI_POSTGRESQL_CONNECT_ADDRESS: "{{.Task.Slot}}.pg:5432"
    secrets: [password]
    volumes: ["pg:/data", "./patroni.yml:/patroni.yml:ro"]
    stop_grace_period: 2m
    labels:
      # A standby is ready when it streams and has caught up. Patroni's /readiness passes whenever PostgreSQL runs.
      # The connection must have lasted, because a standby whose WAL is gone connects for a moment every second.
      shoal.probe.ready: >-
        exec:psql -h /tmp -XAtc "select not pg_is_in_recovery() or exists (
        select from pg_stat_wal_receiver join pg_stat_activity using (pid) where status = 'streaming'
        and backend_start < now() - interval '2 s' and latest_end_lsn - flushed_lsn < 16e6)" | grep -qx t
      shoal.env.PATRONI_SUPERUSER_PASSWORD: secret:password
      shoal.env.PATRONI_REPLICATION_PASSWORD: secret:password
      shoal.env.PATRONI_RESTAPI_PASSWORD: secret:password
      shoal.env.PGPASSWORD: secret:password
    deploy:
      replicas: 3
      labels: { shoal.backup.dump: pg_dumpall -h primary.pg, shoal.backup.volumes: "false" }
    x-shoal:
      group: { primary: "http://:8008/primary" }

secrets:
  password: { file: db-password }

volumes:
  etcd:
  pg:

scope: pg
restapi: { listen: "0.0.0.0:8008" }
etcd3: { hosts: "1.etcd:2379,2.etcd:2379,3.etcd:2379" }

# Only the first start reads this section. To change `dcs` later, use `patronictl -c /patroni.yml edit-config --force --set NAME=VALUE`.
bootstrap:
  initdb: [data-checksums, { encoding: UTF8 }, { locale: C.UTF-8 }]
  dcs:
    # A failover begins this many seconds after a crash of the primary. It must be at least loop_wait + 2 * retry_timeout.
    ttl: 20
    loop_wait: 1
    retry_timeout: 8
    # A commit waits until a standby has it, even if none is up, and only that standby can take over.
    synchronous_mode: true
    synchronous_mode_strict: true
    # Without etcd, the primary continues as long as it reaches all standbys.
    failsafe_mode: true
    postgresql:
      use_pg_rewind: true
      parameters:
        # These limit how long commits wait for a standby that has crashed, or has to follow a new primary.
        wal_sender_timeout: 10s
        wal_retrieve_retry_interval: 1s

postgresql:
  listen: 0.0.0.0:5432
  data_dir: /data/pg
  use_unix_socket: true
  parameters: { unix_socket_directories: /tmp }
  basebackup: { checkpoint: fast }
  authentication:
    superuser: { username: postgres }
    replication: { username: replicator }
  pg_hba:
    - local all all peer
    - local replication all scram-sha-256
    - host all all all scram-sha-256
    - host replication all all scram-sha-256

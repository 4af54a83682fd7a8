# Redis with Sentinel, on three hosts or more. See docs/guides/database.md.
# There is no password, so every service on this stack's network has full access.
#
# Both programs record the current roles in their configuration files, so each file is written only once, into the member's volume.
name: cache

x-member: &member
  image: redis:8
  user: redis
  environment: { SLOT: "{{.Task.Slot}}" }
  deploy: { replicas: 3 }

services:
  redis:
    <<: *member
    command:
      - sh
      - -c
      - |
        [ -s /data/redis.conf ] || {
          echo "replica-announce-ip $$SLOT.redis"
          [ "$$SLOT" = 1 ] || echo "replicaof 1.redis 6379"
        } >/data/redis.conf
        exec redis-server /data/redis.conf --dir /data --appendonly yes --protected-mode no --min-replicas-to-write 1
    volumes: ["redis:/data"]
    labels:
      # A primary without replicas refuses writes, and may be a former one that Sentinel is about to demote.
      shoal.probe.ready: "exec:redis-cli info replication | grep -Eq 'state=online|master_link_status:up'"
    x-shoal:
      # A former primary returns in its old role, but without replicas.
      group: { primary: "exec:redis-cli role | xargs | grep -q '^master .*redis'" }

  sentinel:
    <<: *member
    command:
      - sh
      - -c
      - |
        [ -s /data/sentinel.conf ] || cat >/data/sentinel.conf <<END
        sentinel resolve-hostnames yes
        sentinel announce-hostnames yes
        sentinel announce-ip $$SLOT.sentinel
        sentinel monitor main 1.redis 6379 2
        sentinel down-after-milliseconds main 5000
        sentinel failover-timeout main 15000
        END
        exec redis-server /data/sentinel.conf --sentinel
    volumes: ["sentinel:/data"]
    labels:
      shoal.probe.ready: "exec:redis-cli -p 26379 sentinel ckquorum main | grep -q ^OK"
    x-shoal: { group: true }

volumes:
  redis:
  sentinel:

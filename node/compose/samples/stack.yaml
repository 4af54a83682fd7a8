# A file that `docker stack deploy` accepts too. stack.json is the output of `docker compose -p shop config --format json`, and
# stack.specs.json has the specs that Docker CLI 28.2 sends for it.
x-shoal: { anonymous_volumes: discard }
services:
  web:
    image: shop:1
    entrypoint: [sh, -c]
    command: ["exec httpd -f"]
    environment: { MODE: live, MODE2: "", SLOT: "{{.Task.Slot}}" }
    labels: { team: shop }
    user: "1000"
    working_dir: /tmp
    read_only: true
    init: true
    stop_signal: SIGKILL
    stop_grace_period: 1m30s
    cap_add: [net_admin, CAP_CHOWN]
    cap_drop: [ALL]
    dns: 192.0.2.1
    dns_search: shop.example
    extra_hosts: ["mail:192.0.2.2"]
    sysctls: { net.core.somaxconn: 512 }
    ulimits: { nproc: 500, nofile: { soft: 1000, hard: 2000 } }
    logging: { driver: json-file, options: { max-size: 1m } }
    healthcheck: { test: "true", interval: 1500ms, timeout: 3s, retries: 2, start_period: 1s }
    ports: ["8443:443", "8080:80", "5353:53/udp"]
    networks: { front: { aliases: [www] }, back: }
    secrets: [token, { source: key, target: tls.key, uid: "1000", mode: 0400 }]
    configs: [{ source: site, target: /etc/site.conf }]
    deploy:
      replicas: 2
      labels: { tier: front }
      resources: { limits: { cpus: "0.3", memory: 64M, pids: 100 }, reservations: { cpus: "0.1", memory: 16M } }
      restart_policy: { condition: on-failure, delay: 2s, max_attempts: 3 }
      update_config: { order: start-first, failure_action: rollback, max_failure_ratio: 0.5 }
      placement: { constraints: [node.role==manager], preferences: [{ spread: node.labels.rack }], max_replicas_per_node: 2 }
  db:
    image: shop:1
    restart: always
    networks: [back]
    healthcheck: { disable: true }
    volumes:
      - data:/data:nocopy
      - /scratch
      - /etc/localtime:/etc/localtime:ro
      - { type: tmpfs, target: /run, tmpfs: { size: 1048576 } }
    deploy: { endpoint_mode: dnsrr }
  agent:
    image: shop:1
    deploy: { mode: global }
  report:
    image: shop:1
    command: "true"
    deploy: { mode: replicated-job, replicas: 2 }
networks: { front: , back: { internal: true } }
volumes: { data: { labels: { shoal.copies: "1" } } }
secrets: { token: { external: true }, key: { external: true } }
configs: { site: { external: true } }

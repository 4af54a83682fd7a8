# SIDE is the name of the project. LOG is a directory of that side, through which containers report events.
name: ${SIDE}
x-shoal: { pin: h0, build_on: h0, host_paths: ["${LOG}"], anonymous_volumes: discard }
x-base: &base
  image: shoal/busybox:1
  command: sleep 1d
  stop_signal: SIGKILL
services:
  process:
    <<: *base
    entrypoint: [sh, -c]
    command: ["exec sleep 1d"]
    environment: { PLAIN: a b, EMPTY: "", PASSED: null, DOLLAR: "$$HOME", BRACES: "{{.Labels.name}}" }
    user: "1000:1001"
    group_add: ["2000"]
    working_dir: /www
    hostname: box
    init: true
    read_only: true
    tty: true
    stdin_open: true
    labels: { team: shop }
    platform: linux
    pull_policy: never
    cap_add: [NET_ADMIN]
    cap_drop: [CHOWN]
    security_opt: [no-new-privileges]
    devices: ["/dev/zero:/dev/other:r"]
    sysctls: { net.core.somaxconn: 500 }
    ulimits: { locks: { soft: 1000, hard: 2000 } }
    oom_score_adj: 500
    cpus: 0.5
    mem_limit: 64m
    memswap_limit: 96m
    mem_reservation: 16m
    mem_swappiness: 10
    pids_limit: 100
    shm_size: 2m
    dns: [127.0.0.99]
    dns_search: [shop.example]
    dns_opt: ["attempts:1"]
    extra_hosts: ["mail:192.0.2.2"]
    logging: { driver: json-file, options: { max-size: 1m } }
    healthcheck: { disable: true }
  files:
    build: image
    command: sleep 1d
    stop_signal: SIGKILL
    network_mode: bridge
    tmpfs: ["/case/short:size=1m,mode=700"]
    volumes:
      - ./sites:/case/sites:ro
      - ./sites/shop.conf:/case/single:ro
      - { type: bind, source: ./state, target: /case/state, consistency: cached, bind: { propagation: rprivate } }
      - data:/case/data
      - { type: volume, source: bare, target: /case/bare, volume: { nocopy: true } }
      - /case/anonymous
      - { type: tmpfs, target: /case/long, tmpfs: { size: 1048576, mode: 0750 } }
    secrets: [{ source: key, target: /case/key }, { source: token, target: /case/token, uid: "5", gid: "6", mode: 0440 }]
    configs:
      - { source: site, target: /case/site, uid: "5", gid: "6", mode: 0640 }
      - { source: page, target: /case/page }
      - { source: motd, target: /case/motd }
  copies:
    <<: *base
    volumes: ["./modules:/case/modules:ro"]
    # A global service is never pinned, so its empty file and its link are copied.
    deploy:
      mode: global
      resources: { limits: { cpus: "0.25", memory: 32m, pids: 50 }, reservations: { memory: 8m } }
  web:
    <<: *base
    command: sh -c 'echo web >/www/index.html; exec httpd -f -h /www'
    container_name: ${SIDE}-front
    ports: [{ target: 80, published: "${PORT}", protocol: tcp, host_ip: 0.0.0.0, mode: ingress }]
    networks: { default: { aliases: [www] }, back: }
  hidden:
    <<: *base
    command: sh -c 'echo hidden >/www/index.html; exec httpd -f -h /www'
    scale: 1
    networks: [back]
    # The route gives it a startup probe on an internal network.
    labels:
      traefik.enable: "true"
      traefik.http.routers.hidden.rule: Host(`${SIDE}.example`)
      traefik.http.services.hidden.loadbalancer.server.port: "80"
  migrate:
    <<: *base
    command: sh -c 'sleep 1; echo migrate >>/log/order'
    volumes: ["${LOG}:/log"]
  db:
    <<: *base
    command: sh -c 'sleep 1; echo db >>/log/order; touch /ready; exec sleep 1d'
    volumes: ["${LOG}:/log"]
    healthcheck: { test: test -e /ready, interval: 1s, timeout: 20s, retries: 30, start_period: 30s }
    depends_on: { migrate: { condition: service_completed_successfully } }
  app:
    <<: *base
    command: sh -c 'trap "echo USR1 >>/log/signal; exit" USR1; echo app >>/log/order; sleep 1d & wait'
    volumes: ["${LOG}:/log"]
    stop_signal: SIGUSR1
    stop_grace_period: 20s
    links: ["web:linked"]
    depends_on: { db: { condition: service_healthy, required: true } }
    deploy: { replicas: 1 }
networks:
  back: { driver: bridge, internal: true, ipam: { driver: default, config: [{ subnet: "${SUBNET}" }] } }
volumes:
  data: { name: "${SIDE}-data", driver: local }
  bare: { driver_opts: { type: tmpfs, device: tmpfs } }
secrets:
  key: { file: key }
  token: { environment: TOKEN }
configs:
  site: { content: "$$site" }
  page: { file: sites/shop.conf }
  motd: { environment: TOKEN }

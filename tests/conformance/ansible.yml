# A typical playbook for a Swarm. A second run must change nothing.
- hosts: localhost
  gather_facts: false
  tasks:
    - name: The swarm is there
      community.docker.docker_swarm:
        state: present
        task_history_retention_limit: 4
    - name: A node has its label
      community.docker.docker_node:
        hostname: h1
        labels: { disk: ssd }
        availability: active
    - name: A network with addresses that somebody chose
      community.docker.docker_network:
        name: back
        driver: overlay
        attachable: true
        driver_options: { com.docker.network.driver.mtu: "1400" }
        ipam_config:
          - { subnet: 10.77.0.0/16, gateway: 10.77.0.1 }
    - name: A secret
      community.docker.docker_secret:
        name: password
        data: "hunter2"
      register: password
    - name: A config
      community.docker.docker_config:
        name: settings
        data: "colour = blue"
        labels: { team: a }
      register: settings
    - name: A service with a bit of everything
      community.docker.docker_swarm_service:
        name: web
        image: "{{ image }}"
        resolve_image: false
        command: [sleep, 1d]
        replicas: 3
        env: { COLOUR: blue }
        hostname: "{% raw %}web-{{.Task.Slot}}{% endraw %}"
        labels: { team: a }
        stop_grace_period: 1s
        stop_signal: SIGKILL
        networks: [{ name: back, aliases: [shop] }]
        secrets: [{ secret_id: "{{ password.secret_id }}", secret_name: password, mode: 0400 }]
        configs: [{ config_id: "{{ settings.config_id }}", config_name: settings, filename: /settings }]
        mounts: [{ source: cache, target: /cache, type: volume }, { target: /tmp, type: tmpfs }]
        publish: [{ published_port: 8080, target_port: 80 }]
        placement: { constraints: [node.role == manager], preferences: [{ spread: node.labels.disk }] }
        limits: { cpus: 0.5, memory: 64M }
        reservations: { cpus: 0.1, memory: 8M }
        restart_config: { condition: any, delay: 1s, max_attempts: 0 }
        update_config: { parallelism: 2, delay: 1s, order: start-first, failure_action: rollback }
        rollback_config: { parallelism: 0, order: stop-first }
        healthcheck: { test: [CMD, "true"], interval: 10s, timeout: 30s, retries: 3 }
    - name: A stack
      community.docker.docker_stack:
        name: shop
        resolve_image: never
        compose:
          - version: "3.8"
            services:
              db:
                image: "{{ image }}"
                command: sleep 1d
                stop_signal: SIGKILL
                deploy: { replicas: 2 }

# Most of what `docker stack deploy` can say, and nothing that would differ on the cluster.
version: "3.9"
services:
  web:
    image: web:1
    entrypoint: [/web]
    environment:
      DOLLAR: "$$HOME $${A} $$$$"
      EMPTY: ""
      LINES: "a\n b\t\"c\" \\ 'd'\n"
      "NO": "no"
      PORTS: "22:22"
      TEXT: "é日本\u2028 # x: y"
      ZIP: "0123"
    labels: {tier: front}
    hostname: "web-{{.Task.Slot}}"
    working_dir: /
    read_only: true
    stop_signal: SIGINT
    stop_grace_period: 1500ms
    cap_drop: [MKNOD]
    sysctls: {net.core.somaxconn: "1024"}
    ulimits: {nofile: {soft: 512, hard: 1024}}
    extra_hosts: ["printer:10.1.1.1"]
    dns_search: [lan]
    healthcheck: {test: [CMD, /web, check], interval: 500ms, timeout: 30s, retries: 60}
    logging: {driver: json-file, options: {max-size: 1m}}
    secrets: [{source: password, target: pw, uid: "7", gid: "8", mode: 0440}]
    configs: [{source: settings, target: /etc/shop.conf}]
    volumes: [{type: tmpfs, target: /tmp, tmpfs: {size: 1048576}}]
    networks: {default: {}, back: {aliases: [www]}}
    deploy:
      mode: replicated
      replicas: 1
      endpoint_mode: dnsrr
      labels: {team: a}
      placement: {constraints: [node.hostname == worker-2], max_replicas_per_node: 2}
      resources: {limits: {cpus: "1.5", memory: 64M, pids: 99}, reservations: {cpus: "0.01", memory: 8M}}
      restart_policy: {condition: on-failure, delay: 1s, max_attempts: 3, window: 1m}
      update_config: {parallelism: 0, delay: 1s, failure_action: rollback, max_failure_ratio: 0.1, order: start-first}
      rollback_config: {parallelism: 2, monitor: 3s}
  db:
    image: web:1
    volumes: [{type: volume, source: data, target: /data, volume: {nocopy: true}}]
    networks: [back, infra]
    deploy: {endpoint_mode: dnsrr, placement: {constraints: [node.hostname == worker-1]}}
  host:
    image: web:1
    networks: [host]
    deploy: {replicas: 0}
networks:
  back: {internal: true, ipam: {config: [{subnet: 172.29.7.0/24}]}}
  host: {external: true}
  infra: {external: true, name: infra_default}
volumes:
  data: {labels: {keep: "yes"}}
secrets:
  password: {external: true}
configs:
  settings: {file: shop.conf}

# What needs the user.
version: "3.9"
services:
  agent:
    image: web:1
    volumes: ["state:/state"]
    deploy: {mode: global, endpoint_mode: dnsrr}
  store:
    image: web:1
    volumes: ["remote:/data"]
    ports: [{target: 80, published: 8092, mode: host}]
    deploy: {replicas: 0, endpoint_mode: dnsrr}
  cron:
    image: web:1
    volumes: ["/var/run/docker.sock:/var/run/docker.sock"]
    deploy: {replicas: 0}
  backup:
    image: web:1
    deploy:
      replicas: 0
      restart_policy: {condition: none}
      labels: {swarm.cronjob.enable: "true", swarm.cronjob.schedule: "0 30 2 * * *"}
volumes:
  state:
  remote: {driver: rexray}

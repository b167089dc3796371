# Traefik is not at port 80, or routes would take its place.
services:
  web:
    image: web:1
    deploy:
      labels:
        traefik.enable: "true"
        traefik.http.routers.web.rule: PathPrefix(`/`)
        traefik.http.routers.web.entrypoints: web
        traefik.http.services.web.loadbalancer.server.port: "80"
  # Traefik's Docker provider takes the port from the image.
  plain:
    image: web:checked
    labels:
      traefik.enable: "true"
      traefik.http.routers.plain.rule: PathPrefix(`/`)
      traefik.http.routers.plain.entrypoints: plain
  proxy:
    image: links:1
    entrypoint:
      - /traefik
      - --global.checknewversion=false
      - --entrypoints.web.address=:8000
      - --entrypoints.plain.address=:8001
      - --providers.docker.exposedbydefault=false
      - --providers.swarm.endpoint=unix:///var/run/docker.sock
      - --providers.swarm.exposedbydefault=false
      - --providers.swarm.refreshseconds=1
      - --providers.providersthrottleduration=100ms
    ports: ["8000:8000", "8001:8001"]
    volumes:
      - /usr:/usr:ro
      - ${TRAEFIK}:/traefik:ro
      - /var/run/docker.sock:/var/run/docker.sock:ro
  prometheus:
    image: links:1
    entrypoint: [/prometheus, --config.file=/prometheus.yml, --storage.tsdb.path=/data]
    ports: [{target: 9090, published: 9090, mode: host}]
    deploy: {mode: global}
    volumes:
      - /usr:/usr:ro
      - ${PROMETHEUS}:/prometheus:ro
      - ./prometheus.yml:/prometheus.yml
      - /var/run/docker.sock:/var/run/docker.sock

scrape_configs:
  - job_name: tasks
    dockerswarm_sd_configs: [{host: "unix:///var/run/docker.sock", role: tasks, refresh_interval: 1s}]
    relabel_configs:
      - {source_labels: [__meta_dockerswarm_service_name], regex: shop_web, action: keep}
      - {source_labels: [__meta_dockerswarm_task_desired_state], regex: running, action: keep}
  - job_name: services
    dockerswarm_sd_configs: [{host: "unix:///var/run/docker.sock", role: services, refresh_interval: 1s}]
    relabel_configs:
      - {source_labels: [__meta_dockerswarm_service_label_traefik_enable], regex: "true", action: keep}
  - job_name: nodes
    dockerswarm_sd_configs: [{host: "unix:///var/run/docker.sock", role: nodes, refresh_interval: 1s}]
  - job_name: containers
    docker_sd_configs: [{host: "unix:///var/run/docker.sock", refresh_interval: 1s}]
    relabel_configs:
      - source_labels: [__meta_docker_container_label_com_docker_swarm_service_name]
        regex: shop_web
        action: keep

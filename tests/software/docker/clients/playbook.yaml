# What people do to a swarm with Ansible's community.docker. The test runs one tag at a time.
- hosts: localhost
  connection: local
  gather_facts: false
  vars:
    release: 1
  module_defaults:
    community.docker.docker_stack:
      docker_cli: "{{ docker_program }}"
  tasks:
    - tags: deploy
      block:
        - community.docker.docker_node:
            hostname: manager-1
            labels: {zone: a}
        - community.docker.docker_network:
            name: back
            driver: overlay
            attachable: true
            labels: {owner: shop}
            ipam_config: [{subnet: 10.201.0.0/24}]
        # A secret in use cannot change, so each content gets a name of its own.
        - community.docker.docker_secret:
            name: key
            data: "hush {{ release }}"
            rolling_versions: true
          register: key
          tags: change
        - community.docker.docker_config:
            name: site
            data: hello
        - community.docker.docker_swarm_service:
            name: web
            image: "web:{{ release }}"
            replicas: "{{ release }}"
            env: {RELEASE: "v{{ release }}"}
            labels: {owner: shop}
            container_labels: {tier: front}
            networks: [{name: back, aliases: [www]}]
            publish: [{published_port: 8080, target_port: 80}]
            secrets: [{secret_name: "{{ key.secret_name }}", filename: key, mode: 0400}]
            configs: [{config_name: site, filename: /site}]
            mounts:
              - {type: volume, source: data, target: /data}
              - {type: tmpfs, target: /cache, tmpfs_size: 8M}
            placement: {constraints: [node.labels.zone == a, node.role == manager]}
            limits: {cpus: 0.5, memory: 64M}
            reservations: {memory: 16M}
            logging: {driver: json-file, options: {max-size: 1m}}
            restart_config: {condition: on-failure, delay: 1s, max_attempts: 3}
            update_config: {parallelism: 2, monitor: 1s, failure_action: rollback}
            stop_grace_period: 1s
          tags: change
        - community.docker.docker_stack:
            name: shop
            resolve_image: never
            compose:
              - version: "3.8"
                services:
                  front:
                    image: "web:{{ release }}"
                    stop_grace_period: 1s
          tags: change

    - tags: read
      block:
        - community.docker.docker_swarm_info: {nodes: true, services: true, tasks: true}
          register: swarm
        - community.docker.docker_node_info: {self: true}
          register: own
        - community.docker.docker_swarm_service_info: {name: web}
          register: web
        - community.docker.docker_host_info:
            {containers: true, images: true, networks: true, volumes: true, disk_usage: true}
          register: host
        - ansible.builtin.assert:
            that:
              - swarm.docker_swarm_manager
              - swarm.nodes | map(attribute='ManagerStatus') | list == ['Leader']
              - swarm.services | map(attribute='Name') | sort == ['shop_front', 'web']
              - swarm.tasks | selectattr('CurrentState', 'eq', 'running') | map(attribute='Node') | list == ['manager-1'] * 3
              - "own.nodes[0].Spec.Labels == {'zone': 'a'}"
              - web.service.Spec.TaskTemplate.ContainerSpec.Env == ['RELEASE=v2']
              - web.service.PreviousSpec.TaskTemplate.ContainerSpec.Env == ['RELEASE=v1']
              - host.containers | length == 3
              - "'web:2' in host.images | map(attribute='RepoTags') | flatten"
              - "'back' in host.networks | map(attribute='Name')"
              - "'data' in host.volumes | map(attribute='Name')"
              - host.disk_usage.LayersSize > 0

    - tags: remove
      block:
        - community.docker.docker_stack: {name: shop, state: absent}
        - community.docker.docker_swarm_service: {name: web, state: absent}
        - community.docker.docker_secret: {name: key, rolling_versions: true, state: absent}
        - community.docker.docker_config: {name: site, state: absent}
        - community.docker.docker_network: {name: back, state: absent}

//! Tests the conversion of single-host features, such as local directories and static addresses.

use std::fs;

use super::{container, location_of, pb, stack, stack_in, stack_with_volumes};
use crate::stack::Stack;

/// Returns a service's mounts, each as `SOURCE/SUBPATH TARGET`.
fn mounts(stack: &Stack, key: &str) -> Vec<String> {
    let service = stack.services.iter().find(|service| service.key == key).unwrap();
    let describe =
        |mount: pb::Mount| format!("{}/{} {}", mount.source, mount.subpath, mount.target);
    container(service.spec.clone()).mounts.into_iter().map(describe).collect()
}

#[test]
fn nested_dir_becomes_a_volume_subpath() {
    let stack = stack(
        "services:
  app: {image: a, volumes: ['./data/:/srv', './log:/log']}
  web: {image: b, volumes: ['./data/static:/www:ro', './data/media/:/media', './database:/db']}
  reader: {image: c, volumes: ['data:/data:ro', './nobody/writes:/empty:ro']}
volumes: {data: }
",
    )
    .unwrap();
    assert_eq!(mounts(&stack, "app"), ["shop_.data/ /srv", "shop_.log/ /log"]);
    let web_mounts = ["shop_.data/static /www", "shop_.data/media /media", "shop_.database/ /db"];
    assert_eq!(mounts(&stack, "web"), web_mounts);
    // The declared volume `data` is a separate volume, and a path that no service writes becomes an empty directory.
    assert_eq!(mounts(&stack, "reader"), ["shop_data/ /data", "/ /empty"]);
    let has_notice = |text: &str| stack.notices.iter().any(|notice| notice.message.contains(text));
    assert!(has_notice("keeps the data in volumes") && has_notice("an empty tmpfs is mounted"));
}

#[test]
fn parent_dir_mount_includes_nested_volumes() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir_all(dir.path().join("data/db")).unwrap();
    let text = "services:
  db: {image: a, volumes: ['./data/db:/var/lib/mysql']}
  backup: {image: b, volumes: ['./data:/backup:ro']}
  other: {image: b, volumes: ['./data:/in:ro', './more:/in/db']}
  pages: {image: b, volumes: ['./:/srv:ro']}
";
    for uploaded_count in [0, 2] {
        let stack = stack_in(dir.path(), text, &[]).unwrap();
        assert_eq!(mounts(&stack, "backup"), ["/ /backup", "shop_.data.db/ /backup/db"]);
        assert_eq!(stack.files.len(), uploaded_count);
        for other in ["other", "pages"] {
            assert!(mounts(&stack, other).iter().all(|mount| !mount.contains("data.db")));
        }
        fs::write(dir.path().join("data/notes"), "mine").unwrap();
        // This file exists on the local host, not in the cluster.
        fs::write(dir.path().join("data/db/ibdata1"), "old").unwrap();
    }
}

#[test]
fn dir_keeps_its_existing_volume() {
    let dir = tempfile::tempdir().unwrap();
    let films_only = "services:\n  web: {image: a, volumes: ['./data/films:/films']}\n";
    let extended = format!(
        "{films_only}  app: {{image: a, volumes: ['./data:/data', 'data:/other']}}\nvolumes: {{data: }}\n"
    );
    let read = |text: &str, volumes: &[&str]| {
        let volumes = volumes.iter().map(|name| (*name).to_owned()).collect();
        stack_with_volumes(dir.path(), text, &[], &volumes).unwrap()
    };
    assert_eq!(mounts(&read(films_only, &[]), "web"), ["shop_.data.films/ /films"]);
    // Another service now mounts the parent directory, and local files appear in it.
    fs::create_dir_all(dir.path().join("data/films")).unwrap();
    for file in ["data/films/one", "data/two"] {
        fs::write(dir.path().join(file), "of this machine").unwrap();
        let stack = read(&extended, &["shop_.data.films", "shop_.data"]);
        assert_eq!(mounts(&stack, "web"), ["shop_.data.films/ /films"]);
        let app_mounts =
            ["shop_.data/ /data", "shop_.data.films/ /data/films", "shop_data/ /other"];
        assert_eq!(mounts(&stack, "app"), app_mounts);
        // The local files are uploaded, and are used only if the volume has no file of that name.
        assert!(!stack.files.is_empty());
    }
}

#[test]
fn dir_volume_does_not_depend_on_profiles() {
    let text = "services:
  web: {image: a, volumes: ['./data/static:/www']}
  tool: {image: a, profiles: [tools], volumes: ['./data:/data']}
";
    let dir = tempfile::tempdir().unwrap();
    for profiles in [&[] as &[&str], &["tools"]] {
        let stack = stack_in(dir.path(), text, profiles).unwrap();
        assert_eq!(mounts(&stack, "web"), ["shop_.data/static /www"]);
    }
}

#[test]
fn dir_with_files_becomes_a_seeded_volume() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir_all(dir.path().join("app/cache")).unwrap();
    fs::write(dir.path().join("app/run.py"), "print()").unwrap();
    fs::write(dir.path().join("app/__init__.py"), "").unwrap();
    let text = "services:\n  web: {image: a, volumes: ['./app:/app', './app/cache:/cache']}\n";
    let stack = stack_in(dir.path(), text, &[]).unwrap();
    assert_eq!(mounts(&stack, "web"), ["shop_.app/ /app", "shop_.app/cache /cache"]);
    let uploaded: Vec<(&str, &[u8])> =
        stack.files.iter().map(|file| (file.name.as_str(), file.content.as_slice())).collect();
    assert_eq!(uploaded, [("shop_app-__init__.py", &b"\n"[..]), ("shop_app-run.py", b"print()")]);
    let files = container(stack.services[0].spec.clone()).options.unwrap().files;
    assert!(files.iter().all(|file_use| file_use.writable));
    // A redeploy uploads the files again, with any changes.
    let volumes = ["shop_.app".to_owned()].into();
    let again = stack_with_volumes(dir.path(), text, &[], &volumes).unwrap();
    assert_eq!((again.files.len(), mounts(&again, "web").len()), (2, 2));
}

#[test]
fn placeholder_files_are_not_uploaded() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("data")).unwrap();
    fs::write(dir.path().join("data/.gitkeep"), "").unwrap();
    let absolute = dir.path().canonicalize().unwrap();
    for path in ["./data".to_owned(), format!("{}/data", absolute.display())] {
        let text = format!("services:\n  db: {{image: a, volumes: ['{path}:/var/lib/mysql']}}\n");
        let stack = stack_in(dir.path(), &text, &[]).unwrap();
        assert_eq!(mounts(&stack, "db"), ["shop_.data/ /var/lib/mysql"]);
        assert!(stack.files.is_empty());
    }
}

#[test]
fn mounted_files_are_writable_unless_read_only() {
    let dir = tempfile::tempdir().unwrap();
    for (file, content) in [("acme.json", ""), ("sentinel.conf", "port 26379")] {
        fs::write(dir.path().join(file), content).unwrap();
    }
    fs::create_dir(dir.path().join("conf.d")).unwrap();
    fs::write(dir.path().join("conf.d/site.conf"), "server {}").unwrap();
    let text = "services:
  web:
    image: a
    volumes: ['./acme.json:/acme.json', './sentinel.conf:/s.conf', './sentinel.conf:/ro.conf:ro',
      './conf.d:/etc/nginx/conf.d']
";
    let stack = stack_in(dir.path(), text, &[]).unwrap();
    let container = container(stack.services[0].spec.clone());
    // The empty file becomes a data file in a volume. nginx only reads its configuration, so that directory needs no
    // volume.
    let [data_file, conf_dir] = container.mounts.as_slice() else {
        panic!("{:?}", container.mounts)
    };
    assert_eq!((data_file.subpath.as_str(), data_file.file_mode), ("acme.json", 0o666));
    assert_eq!(
        (conf_dir.kind(), conf_dir.target.as_str()),
        (pb::mount::Kind::Tmpfs, "/etc/nginx/conf.d")
    );
    let files = container.options.unwrap().files;
    let writable: Vec<_> =
        files.iter().map(|file_use| (file_use.target.as_str(), file_use.writable)).collect();
    let expected = [("/s.conf", true), ("/ro.conf", false), ("/etc/nginx/conf.d/site.conf", true)];
    assert_eq!(writable, expected);
}

#[test]
fn volume_used_by_several_services_is_shared() {
    let stack = stack(
        "services:
  web: {image: a, deploy: {replicas: 2}, volumes: ['uploads:/up', 'cache:/cache']}
  proxy: {image: b, volumes: ['uploads:/up:ro', 'logs:/log']}
volumes: {uploads: , cache: , logs: }
",
    )
    .unwrap();
    let scopes_of = |index: usize| {
        let mounts = container(stack.services[index].spec.clone()).mounts.into_iter();
        mounts.map(|mount| mount.volume.unwrap().per).collect::<Vec<_>>()
    };
    // The volume is shared even with a service that has one replica, because that service may be scaled up later.
    assert_eq!(
        (scopes_of(0), scopes_of(1)),
        (vec!["all".into(), "".into()], vec!["all".into(), "".into()])
    );
    let has_notice = |text: &str| stack.notices.iter().any(|notice| notice.message.contains(text));
    assert!(
        has_notice("web and proxy share volume shop_uploads")
            && has_notice("of its own in volume shop_cache")
    );
}

#[test]
fn replicas_on_separate_nodes_get_no_advice_to_share_their_volume() {
    let has_notice = |per_node: u32| {
        let stack = stack(&format!(
            "services:
  nats: {{image: a, deploy: {{replicas: 3, placement: {{max_replicas_per_node: {per_node}}}}}, volumes: ['data:/data']}}
volumes: {{data: }}
"
        ));
        stack.unwrap().notices.iter().any(|notice| notice.message.contains("--per all"))
    };
    assert_eq!([1, 2, 3].map(has_notice), [false, false, true]);
}

#[test]
fn global_service_volume_is_not_shared() {
    let stack = stack(
        "services:
  web: {image: a, volumes: ['logs:/log']}
  agent: {image: b, deploy: {mode: global}, volumes: ['logs:/log']}
volumes: {logs: }
",
    )
    .unwrap();
    let mounts = stack.services.iter().flat_map(|service| container(service.spec.clone()).mounts);
    assert!(mounts.map(|mount| mount.volume.unwrap().per).all(|per| per.is_empty()));
}

#[test]
fn static_addresses_are_replaced_or_removed() {
    let stack = stack(
        "services:
  names: {image: a, networks: {back: {ipv4_address: 172.22.1.254}}}
  web:
    image: b
    networks: [back]
    dns: [172.22.1.254, 9.9.9.9]
    extra_hosts: ['names:172.22.1.254', 'outside:192.0.2.7']
    environment: {DNS: 'udp://172.22.1.254:53', RANGE: 172.22.1.254/24}
networks: {back: {ipam: {config: [{subnet: 172.22.1.0/24}]}}}
",
    )
    .unwrap();
    let container = container(stack.services[1].spec.clone());
    assert_eq!(container.env, ["DNS=udp://names:53", "RANGE=172.22.1.254/24"]);
    let options = container.options.unwrap();
    assert_eq!(options.dns, ["9.9.9.9"]);
    let hosts: Vec<&str> = options.hosts.iter().map(|host| host.name.as_str()).collect();
    assert_eq!(hosts, ["outside"]);
    let locations: Vec<String> = stack.notices.iter().map(location_of).collect();
    assert!(locations.contains(&"compose.yaml:6: services.web.dns".to_owned()), "{locations:?}");
}

#[test]
fn only_a_service_without_an_image_is_built_by_default() {
    let stack = stack(
        "services:
  Web: {build: {context: ., target: release, no_cache: true}, platform: linux/arm64}
  api: {build: ., image: api}
",
    )
    .unwrap();
    let build =
        |key: &str| stack.services.iter().find(|service| service.key == key).unwrap().build.clone();
    let web = build("Web").unwrap();
    assert_eq!(web.platform.as_deref(), Some("linux/arm64"));
    assert_eq!(web.options, [("--target", Some("release".to_owned())), ("--no-cache", None)]);
    assert!(build("api").is_none() && stack.missing_prerequisites.is_empty());
}

#[test]
fn schedule_makes_a_job_and_its_errors_name_the_key() {
    let with_schedule = |schedule: &str| {
        stack(&format!("services:\n  dump: {{image: a, x-schedule: {schedule}}}\n"))
    };
    for schedule in ["'30 2 * * *'", "{cron: '30 2 * * *', overlap: forbid}"] {
        let service = with_schedule(schedule).unwrap().services.remove(0);
        assert!(service.is_job());
        assert_eq!(service.spec.job.unwrap().schedule.unwrap().cron, "30 2 * * *");
    }
    for (schedule, key) in [
        ("{overlap: forbid}", "x-schedule"),
        ("{cron: '@daily', overlap: no}", "x-schedule.overlap"),
    ] {
        let error = with_schedule(schedule).err().unwrap().to_string();
        assert!(error.contains(key), "{error}");
    }
}

#[test]
fn container_name_becomes_a_network_alias() {
    let stack = stack(
        "services:
  db: {image: a, container_name: postgres_db, networks: {back: {aliases: [sql]}, front: }}
  web: {image: a, container_name: web, hostname: www}
  vpn: {image: a, container_name: way, networks: [outside]}
networks: {back: , front: , outside: {external: true, name: host}}
",
    )
    .unwrap();
    let aliases = |index: usize| {
        let container = container(stack.services[index].spec.clone());
        container
            .options
            .unwrap()
            .networks
            .into_iter()
            .map(|network| network.aliases)
            .collect::<Vec<_>>()
    };
    assert_eq!(aliases(0), [vec!["sql", "postgres_db"], vec!["postgres_db"]]);
    assert_eq!(aliases(1), [["www"]]);
    assert_eq!(aliases(2), [[""; 0]]);
}

#[test]
fn large_build_context_is_not_uploaded() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("src")).unwrap();
    for number in 0..200 {
        fs::write(dir.path().join(format!("src/{number}")), "x").unwrap();
    }
    let read = |service: &str| {
        stack_in(dir.path(), &format!("services:\n  web: {{image: a, {service}}}\n"), &[])
    };
    for keys in ["build: ., volumes: ['.:/app']", "build: ./src, volumes: ['./src/:/app']"] {
        let stack = read(keys).unwrap();
        assert!(mounts(&stack, "web").is_empty() && stack.files.is_empty());
        assert!(stack.notices.iter().any(|notice| notice.message.contains("is built from it")));
    }
    for keys in ["volumes: ['.:/app']", "build: ./api, volumes: ['./src:/app']"] {
        assert!(read(keys).unwrap_err().to_string().contains("sent along"), "{keys}");
    }
}

#[test]
fn gpu_requests_become_cdi_devices() {
    let devices = |keys: &str| {
        let stack = stack(&format!("services:\n  web: {{image: a, {keys}}}\n")).unwrap();
        container(stack.services[0].spec.clone()).options.unwrap().devices
    };
    let reserved_devices = |request: &str| {
        devices(&format!("deploy: {{resources: {{reservations: {{devices: [{request}]}}}}}}"))
    };
    let all = ["nvidia.com/gpu=all"];
    assert_eq!(devices("gpus: all"), all);
    assert_eq!(reserved_devices("{driver: nvidia, count: all, capabilities: [gpu]}"), all);
    assert_eq!(reserved_devices("{capabilities: [gpu]}"), all);
    assert_eq!(
        reserved_devices("{count: 2, capabilities: [gpu]}"),
        ["nvidia.com/gpu=0", "nvidia.com/gpu=1"]
    );
    assert_eq!(reserved_devices("{device_ids: ['3'], capabilities: [gpu]}"), ["nvidia.com/gpu=3"]);
    assert_eq!(
        reserved_devices("{driver: cdi, device_ids: ['vendor.com/tpu=0']}"),
        ["vendor.com/tpu=0"]
    );
    assert_eq!(devices("runtime: nvidia"), all);
    let selected =
        "runtime: nvidia, environment: {NVIDIA_VISIBLE_DEVICES: '0,2'}, devices: [/dev/fuse]";
    assert_eq!(devices(selected), ["/dev/fuse", "nvidia.com/gpu=0", "nvidia.com/gpu=2"]);
    assert_eq!(devices("runtime: runc").len(), 0);
}

/// Node.js project templates commonly use this pair of mounts.
#[test]
fn files_hidden_by_another_mount_are_not_uploaded() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir_all(dir.path().join("app/node_modules")).unwrap();
    fs::write(dir.path().join("app/index.js"), "run()").unwrap();
    for number in 0..200 {
        fs::write(dir.path().join(format!("app/node_modules/{number}.js")), "x").unwrap();
    }
    let text = "services:\n  web: {image: a, volumes: ['./app:/app', /app/node_modules]}\n";
    let stack = stack_in(dir.path(), text, &[]).unwrap();
    assert_eq!(stack.files.len(), 1, "{:?}", stack.files);
    assert_eq!(
        mounts(&stack, "web"),
        ["shop_.app/ /app", "shop_web..app-node_modules/ /app/node_modules"]
    );
}

#[test]
fn bind_sources_are_created_as_in_docker() {
    let text = "services:
  web:
    image: a
    volumes:
      - /srv/app:/data
      - /srv/app.conf:/etc/app.conf
      - /etc/localtime:/etc/localtime:ro
      - {type: bind, source: /srv/other, target: /other, bind: {create_host_path: false}}
";
    let spec = stack(text).unwrap().services.remove(0).spec;
    let creates_source: Vec<bool> =
        container(spec).mounts.iter().map(|mount| mount.make_source).collect();
    assert_eq!(creates_source, [true, false, false, false]);
}

#[test]
fn privileged_service_gets_a_placement_constraint() {
    let text = "services: {web: {image: a, privileged: true}, db: {image: a}}\n";
    let services = stack(text).unwrap().services.into_iter();
    let constraints = services.map(|service| service.spec.task.unwrap().constraints.len());
    assert_eq!(constraints.collect::<Vec<_>>(), [1, 0]);
}

#[test]
fn database_without_a_volume_gets_a_notice() {
    let text = "services:
  db: {image: 'docker.io/library/postgres:17'}
  client: {image: postgres, command: psql -h db}
  kept: {image: mysql, volumes: ['data:/var/lib/mysql']}
  web: {image: nginx}
volumes: {data: }
";
    let notices = stack(text).unwrap().notices;
    assert_eq!(notices.len(), 1, "{notices:?}");
    assert_eq!(location_of(&notices[0]), "compose.yaml:2: services.db");
}

#[test]
fn generated_names_fit_the_length_limit() {
    let long = "a-folder-whose-name-tells-all-there-is-to-tell-of-it";
    let text = format!("services:\n  web: {{image: a, volumes: ['/usr/src/{long}/{long}']}}\n");
    let names = mounts(&stack(&text).unwrap(), "web");
    let name = names[0].split('/').next().unwrap();
    assert!(name.len() <= 63 && name.starts_with("shop_web..usr-src-a-folder"), "{name}");
}

#[test]
fn raw_env_file_is_read_verbatim() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("raw.env"), "# hash\nHASH='a$b'\nEMPTY=\n").unwrap();
    let text = "services:\n  web: {image: a, env_file: [{path: raw.env, format: raw}]}\n";
    let spec = stack_in(dir.path(), text, &[]).unwrap().services.remove(0).spec;
    assert_eq!(container(spec).env, ["HASH='a$b'", "EMPTY="]);
}

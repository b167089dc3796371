//! Folders and addresses that a single machine has, and a cluster has not.

use std::fs;

use super::{container, pb, stack, stack_beside, stack_in};
use crate::stack::Stack;

/// Where a service has its volumes: their names, the folders in them, and the places in the container.
fn mounts(stack: &Stack, key: &str) -> Vec<String> {
    let member = stack.services.iter().find(|member| member.key == key).unwrap();
    let shown = |mount: pb::Mount| format!("{}/{} {}", mount.source, mount.subpath, mount.target);
    container(member.spec.clone()).mounts.into_iter().map(shown).collect()
}

#[test]
fn a_folder_within_another_is_a_part_of_its_volume() {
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
    let of_web = ["shop_.data/static /www", "shop_.data/media /media", "shop_.database/ /db"];
    assert_eq!(mounts(&stack, "web"), of_web);
    // The volume that the file itself names is another one, and what nobody writes to is an empty folder.
    assert_eq!(mounts(&stack, "reader"), ["shop_data/ /data", "/ /empty"]);
    let told = |part: &str| stack.notices.iter().any(|notice| notice.effect.contains(part));
    assert!(told("keeps the data in volumes") && told("is empty here"));
}

#[test]
fn whoever_reads_a_folder_finds_the_data_that_others_write_there() {
    let folder = tempfile::tempdir().unwrap();
    fs::create_dir_all(folder.path().join("data/db")).unwrap();
    let text = "services:
  db: {image: a, volumes: ['./data/db:/var/lib/mysql']}
  backup: {image: b, volumes: ['./data:/backup:ro']}
  other: {image: b, volumes: ['./data:/in:ro', './more:/in/db']}
  pages: {image: b, volumes: ['./:/srv:ro']}
";
    for files in [0, 2] {
        let stack = stack_in(folder.path(), text, &[]).unwrap();
        assert_eq!(mounts(&stack, "backup"), ["/ /backup", "shop_.data.db/ /backup/db"]);
        assert_eq!(stack.files.len(), files);
        for other in ["other", "pages"] {
            assert!(mounts(&stack, other).iter().all(|mount| !mount.contains("data.db")));
        }
        fs::write(folder.path().join("data/notes"), "mine").unwrap();
        // Of this machine.
        fs::write(folder.path().join("data/db/ibdata1"), "old").unwrap();
    }
}

#[test]
fn data_stays_with_its_folder() {
    let folder = tempfile::tempdir().unwrap();
    let films = "services:\n  web: {image: a, volumes: ['./data/films:/films']}\n";
    let more = format!(
        "{films}  app: {{image: a, volumes: ['./data:/data', 'data:/other']}}\nvolumes: {{data: }}\n"
    );
    let read = |text: &str, volumes: &[&str]| {
        let volumes = volumes.iter().map(|name| (*name).to_owned()).collect();
        stack_beside(folder.path(), text, &[], &volumes).unwrap()
    };
    assert_eq!(mounts(&read(films, &[]), "web"), ["shop_.data.films/ /films"]);
    // Others come to mount the folder around it, and files come to lie here.
    fs::create_dir_all(folder.path().join("data/films")).unwrap();
    for file in ["data/films/one", "data/two"] {
        fs::write(folder.path().join(file), "of this machine").unwrap();
        let stack = read(&more, &["shop_.data.films", "shop_.data"]);
        assert_eq!(mounts(&stack, "web"), ["shop_.data.films/ /films"]);
        let of_app = ["shop_.data/ /data", "shop_.data.films/ /data/films", "shop_data/ /other"];
        assert_eq!(mounts(&stack, "app"), of_app);
        // They are laid where the data has nothing of that name.
        assert!(!stack.files.is_empty());
    }
}

#[test]
fn the_volume_of_a_folder_is_the_same_with_any_profile() {
    let text = "services:
  web: {image: a, volumes: ['./data/static:/www']}
  tool: {image: a, profiles: [tools], volumes: ['./data:/data']}
";
    let folder = tempfile::tempdir().unwrap();
    for profiles in [&[] as &[&str], &["tools"]] {
        let stack = stack_in(folder.path(), text, profiles).unwrap();
        assert_eq!(mounts(&stack, "web"), ["shop_.data/static /www"]);
    }
}

#[test]
fn a_folder_with_files_is_a_volume_that_begins_with_them() {
    let folder = tempfile::tempdir().unwrap();
    fs::create_dir_all(folder.path().join("app/cache")).unwrap();
    fs::write(folder.path().join("app/run.py"), "print()").unwrap();
    fs::write(folder.path().join("app/__init__.py"), "").unwrap();
    let text = "services:\n  web: {image: a, volumes: ['./app:/app', './app/cache:/cache']}\n";
    let stack = stack_in(folder.path(), text, &[]).unwrap();
    assert_eq!(mounts(&stack, "web"), ["shop_.app/ /app", "shop_.app/cache /cache"]);
    let sent: Vec<(&str, &[u8])> =
        stack.files.iter().map(|file| (file.name.as_str(), file.content.as_slice())).collect();
    assert_eq!(sent, [("shop_app-__init__.py", &b"\n"[..]), ("shop_app-run.py", b"print()")]);
    let files = container(stack.services[0].spec.clone()).options.unwrap().files;
    assert!(files.iter().all(|using| using.writable));
    // They come again with their changes.
    let volumes = ["shop_.app".to_owned()].into();
    let again = stack_beside(folder.path(), text, &[], &volumes).unwrap();
    assert_eq!((again.files.len(), mounts(&again, "web").len()), (2, 2));
}

#[test]
fn what_only_keeps_a_folder_in_a_repository_is_no_data() {
    let folder = tempfile::tempdir().unwrap();
    fs::create_dir(folder.path().join("data")).unwrap();
    fs::write(folder.path().join("data/.gitkeep"), "").unwrap();
    let here = folder.path().canonicalize().unwrap();
    for path in ["./data".to_owned(), format!("{}/data", here.display())] {
        let text = format!("services:\n  db: {{image: a, volumes: ['{path}:/var/lib/mysql']}}\n");
        let stack = stack_in(folder.path(), &text, &[]).unwrap();
        assert_eq!(mounts(&stack, "db"), ["shop_.data/ /var/lib/mysql"]);
        assert!(stack.files.is_empty());
    }
}

#[test]
fn programs_write_their_files_unless_the_file_says_ro() {
    let folder = tempfile::tempdir().unwrap();
    for (file, content) in [("acme.json", ""), ("sentinel.conf", "port 26379")] {
        fs::write(folder.path().join(file), content).unwrap();
    }
    fs::create_dir(folder.path().join("conf.d")).unwrap();
    fs::write(folder.path().join("conf.d/site.conf"), "server {}").unwrap();
    let text = "services:
  web:
    image: a
    volumes: ['./acme.json:/acme.json', './sentinel.conf:/s.conf', './sentinel.conf:/ro.conf:ro',
      './conf.d:/etc/nginx/conf.d']
";
    let stack = stack_in(folder.path(), text, &[]).unwrap();
    let container = container(stack.services[0].spec.clone());
    // An empty file is there to be filled; nginx only reads, so its service is bound to no node.
    let [store, settings] = container.mounts.as_slice() else { panic!("{:?}", container.mounts) };
    assert_eq!((store.subpath.as_str(), store.file_mode), ("acme.json", 0o666));
    assert_eq!(
        (settings.kind(), settings.target.as_str()),
        (pb::mount::Kind::Tmpfs, "/etc/nginx/conf.d")
    );
    let files = container.options.unwrap().files;
    let writable: Vec<_> =
        files.iter().map(|using| (using.target.as_str(), using.writable)).collect();
    let expected = [("/s.conf", true), ("/ro.conf", false), ("/etc/nginx/conf.d/site.conf", true)];
    assert_eq!(writable, expected);
}

#[test]
fn replicas_share_the_data_that_others_use() {
    let stack = stack(
        "services:
  web: {image: a, deploy: {replicas: 2}, volumes: ['uploads:/up', 'cache:/cache']}
  proxy: {image: b, volumes: ['uploads:/up:ro', 'logs:/log']}
volumes: {uploads: , cache: , logs: }
",
    )
    .unwrap();
    let per = |place: usize| {
        let mounts = container(stack.services[place].spec.clone()).mounts.into_iter();
        mounts.map(|mount| mount.volume.unwrap().per).collect::<Vec<_>>()
    };
    // Also where more replicas come later.
    assert_eq!((per(0), per(1)), (vec!["all".into(), "".into()], vec!["all".into(), "".into()]));
    let told = |part: &str| stack.notices.iter().any(|notice| notice.effect.contains(part));
    assert!(
        told("web and proxy share volume shop_uploads") && told("of its own in volume shop_cache")
    );
}

#[test]
fn tasks_on_all_nodes_have_the_data_of_their_node() {
    let stack = stack(
        "services:
  web: {image: a, volumes: ['logs:/log']}
  agent: {image: b, deploy: {mode: global}, volumes: ['logs:/log']}
volumes: {logs: }
",
    )
    .unwrap();
    let mounts = stack.services.iter().flat_map(|member| container(member.spec.clone()).mounts);
    assert!(mounts.map(|mount| mount.volume.unwrap().per).all(|per| per.is_empty()));
}

#[test]
fn nobody_is_sent_to_an_address_that_the_cluster_does_not_give() {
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
    let told: Vec<&str> = stack.notices.iter().map(|notice| notice.at.as_str()).collect();
    assert!(told.contains(&"compose.yaml:6: services.web.dns"), "{told:?}");
}

#[test]
fn what_is_to_be_built_is_looked_at_all_the_same() {
    let stack = stack("services:\n  Web: {build: ., ports: ['80:80']}\n").unwrap();
    assert_eq!(container(stack.services[0].spec.clone()).image, "shop_web");
    assert!(stack.missing[0].to_string().contains("push the image"));
}

#[test]
fn a_containers_name_leads_to_its_service() {
    let stack = stack(
        "services:
  db: {image: a, container_name: postgres_db, networks: {back: {aliases: [sql]}, front: }}
  web: {image: a, container_name: web, hostname: www}
  vpn: {image: a, container_name: way, networks: [outside]}
networks: {back: , front: , outside: {external: true, name: host}}
",
    )
    .unwrap();
    let aliases = |place: usize| {
        let container = container(stack.services[place].spec.clone());
        container.options.unwrap().networks.into_iter().map(|one| one.aliases).collect::<Vec<_>>()
    };
    assert_eq!(aliases(0), [vec!["sql", "postgres_db"], vec!["postgres_db"]]);
    assert_eq!(aliases(1), [["www"]]);
    assert_eq!(aliases(2), [[""; 0]]);
}

#[test]
fn sources_that_are_in_the_image_are_not_sent_beside_it() {
    let folder = tempfile::tempdir().unwrap();
    fs::create_dir(folder.path().join("src")).unwrap();
    for number in 0..200 {
        fs::write(folder.path().join(format!("src/{number}")), "x").unwrap();
    }
    let read = |service: &str| {
        stack_in(folder.path(), &format!("services:\n  web: {{image: a, {service}}}\n"), &[])
    };
    for built in ["build: ., volumes: ['.:/app']", "build: ./src, volumes: ['./src/:/app']"] {
        let stack = read(built).unwrap();
        assert!(mounts(&stack, "web").is_empty() && stack.files.is_empty());
        assert!(stack.notices.iter().any(|notice| notice.effect.contains("is built from it")));
    }
    for other in ["volumes: ['.:/app']", "build: ./api, volumes: ['./src:/app']"] {
        assert!(read(other).unwrap_err().to_string().contains("sent along"), "{other}");
    }
}

#[test]
fn graphics_processors_are_devices_of_the_nodes() {
    let devices = |keys: &str| {
        let stack = stack(&format!("services:\n  web: {{image: a, {keys}}}\n")).unwrap();
        container(stack.services[0].spec.clone()).options.unwrap().devices
    };
    let reserved = |request: &str| {
        devices(&format!("deploy: {{resources: {{reservations: {{devices: [{request}]}}}}}}"))
    };
    let all = ["nvidia.com/gpu=all"];
    assert_eq!(devices("gpus: all"), all);
    assert_eq!(reserved("{driver: nvidia, count: all, capabilities: [gpu]}"), all);
    assert_eq!(reserved("{capabilities: [gpu]}"), all);
    assert_eq!(
        reserved("{count: 2, capabilities: [gpu]}"),
        ["nvidia.com/gpu=0", "nvidia.com/gpu=1"]
    );
    assert_eq!(reserved("{device_ids: ['3'], capabilities: [gpu]}"), ["nvidia.com/gpu=3"]);
    assert_eq!(reserved("{driver: cdi, device_ids: ['vendor.com/tpu=0']}"), ["vendor.com/tpu=0"]);
    assert_eq!(devices("runtime: nvidia"), all);
    let some =
        "runtime: nvidia, environment: {NVIDIA_VISIBLE_DEVICES: '0,2'}, devices: [/dev/fuse]";
    assert_eq!(devices(some), ["/dev/fuse", "nvidia.com/gpu=0", "nvidia.com/gpu=2"]);
    assert_eq!(devices("runtime: runc").len(), 0);
}

/// As every template for Node.js has it.
#[test]
fn what_another_mount_hides_is_not_sent() {
    let folder = tempfile::tempdir().unwrap();
    fs::create_dir_all(folder.path().join("app/node_modules")).unwrap();
    fs::write(folder.path().join("app/index.js"), "run()").unwrap();
    for number in 0..200 {
        fs::write(folder.path().join(format!("app/node_modules/{number}.js")), "x").unwrap();
    }
    let text = "services:\n  web: {image: a, volumes: ['./app:/app', /app/node_modules]}\n";
    let stack = stack_in(folder.path(), text, &[]).unwrap();
    assert_eq!(stack.files.len(), 1, "{:?}", stack.files);
    assert_eq!(
        mounts(&stack, "web"),
        ["shop_.app/ /app", "shop_web..app-node_modules/ /app/node_modules"]
    );
}

#[test]
fn folders_of_nodes_are_made_where_docker_makes_them() {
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
    let made: Vec<bool> = container(spec).mounts.iter().map(|mount| mount.make_source).collect();
    assert_eq!(made, [true, false, false, false]);
}

#[test]
fn privileged_services_go_where_they_may_run() {
    let text = "services: {web: {image: a, privileged: true}, db: {image: a}}\n";
    let services = stack(text).unwrap().services.into_iter();
    let constraints = services.map(|member| member.spec.task.unwrap().constraints.len());
    assert_eq!(constraints.collect::<Vec<_>>(), [1, 0]);
}

#[test]
fn a_database_without_a_volume_is_told() {
    let text = "services:
  db: {image: 'docker.io/library/postgres:17'}
  client: {image: postgres, command: psql -h db}
  kept: {image: mysql, volumes: ['data:/var/lib/mysql']}
  web: {image: nginx}
volumes: {data: }
";
    let notices = stack(text).unwrap().notices;
    assert_eq!(notices.len(), 1, "{notices:?}");
    assert_eq!(notices[0].at, "compose.yaml:2: services.db");
}

#[test]
fn names_that_are_made_up_fit() {
    let long = "a-folder-whose-name-tells-all-there-is-to-tell-of-it";
    let text = format!("services:\n  web: {{image: a, volumes: ['/usr/src/{long}/{long}']}}\n");
    let names = mounts(&stack(&text).unwrap(), "web");
    let name = names[0].split('/').next().unwrap();
    assert!(name.len() <= 63 && name.starts_with("shop_web..usr-src-a-folder"), "{name}");
}

#[test]
fn a_raw_file_of_variables_is_taken_as_it_is() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("raw.env"), "# hash\nHASH='a$b'\nEMPTY=\n").unwrap();
    let text = "services:\n  web: {image: a, env_file: [{path: raw.env, format: raw}]}\n";
    let spec = stack_in(folder.path(), text, &[]).unwrap().services.remove(0).spec;
    assert_eq!(container(spec).env, ["HASH='a$b'", "EMPTY="]);
}

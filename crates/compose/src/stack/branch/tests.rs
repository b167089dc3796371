//! Tests the parsing of `x-branches`, and the conversion of a file to a branch.

use std::collections::BTreeSet;
use std::path::Path;

use super::*;
use crate::stack::{StackContext, read};
use crate::{ComposeSource, LoadContext, load};

const SHOP: &str = r#"
x-branches:
  domain: preview.test
  route: allow=10.0.0.0/8
  data: {db: {mask: ./mask.sh}}
  share: [maps]
  outgoing: [web]
services:
  web:
    image: web:1
    x-routes: [shop.example.com/app, "www.example.com,redirect=shop.example.com"]
    x-scaling: {replicas: "2..10", per-replica: 50}
    ports: ["8080:80"]
    secrets: [maps]
    volumes: ["cache:/cache"]
  db: {image: db:1, mem_limit: 8G, volumes: ["db:/data"], deploy: {mode: global}}
  report: {image: web:1, x-schedule: "0 3 * * *"}
networks: {default: {name: production}}
volumes:
  db: {name: orders, driver_opts: {size: 100G, copies: "2"}}
  cache: {driver_opts: {size: 50G}}
secrets: {maps: {file: ./missing.txt}}
"#;

fn load_files(texts: &[&str]) -> YamlNode {
    let names = ["compose.yaml", BRANCH_FILE_NAME];
    let sources = names
        .iter()
        .zip(texts)
        .map(|(name, text)| ComposeSource { name: (*name).into(), text: (*text).into() });
    let context = LoadContext { lookup_variable: &|_| None, read_file: &|_| Err(String::new()) };
    load(&Vec::from_iter(sources), &context).unwrap().root
}

fn convert(texts: &[&str]) -> Result<Stack, ComposeError> {
    let policy = read_policy(&load_files(&[SHOP]), "shop")?.unwrap();
    let (target, mut root) =
        (BranchTarget { origin: "shop".into(), name: "pr-1".into(), policy }, load_files(texts));
    target.prepare(&mut root);
    let context = StackContext {
        name: "shop-pr-1",
        dir: Path::new("."),
        lookup_variable: &|_| None,
        profiles: &[],
        builds_images: false,
        existing_volumes: &BTreeSet::new(),
        deployed_services: &[],
        prunes_services: false,
        allows_writable_secrets: true,
        has_dns_hook: false,
    };
    let mut stack = read(&root, &context)?;
    target.adapt(&mut stack).map(|()| stack)
}

fn member(stack: &Stack, key: &str) -> StackService {
    stack.services.iter().find(|member| member.key == key).unwrap().clone()
}

#[test]
fn branch_has_its_own_objects_and_one_small_replica_of_each_service() {
    let stack = convert(&[SHOP]).unwrap();
    let networks = Vec::from_iter(
        stack.networks.iter().map(|network| (network.name.as_str(), network.internal)),
    );
    assert_eq!(networks, [("shop-pr-1_default", true), ("shop-pr-1_branch-outgoing", false)]);
    assert_eq!(
        (stack.services.len(), stack.files.len(), stack.missing_prerequisites.len()),
        (2, 0, 0)
    );
    assert_eq!(stack.branch.as_ref().unwrap().volumes, [("db".to_owned(), 0)].into());

    let (mut web, db) = (member(&stack, "web"), member(&stack, "db"));
    let [route] = web.routing.routes.as_slice() else { panic!("{:?}", web.routing) };
    assert_eq!((route.host.as_str(), route.path.as_str()), ("pr-1-shop.preview.test", "/app"));
    assert_eq!(route.allow, ["10.0.0.0/8"]);
    assert_eq!(
        web.routing.scaling.map(|range| (range.min_replicas, range.max_replicas)),
        Some((0, 1))
    );
    assert!(web.spec.ports.is_empty());
    let container = container_mut(&mut web);
    assert_eq!(container.options.as_ref().unwrap().files[0].name, "shop_maps");
    assert_eq!(container.mounts[0].volume.as_ref().unwrap().size_bytes, EMPTY_VOLUME_BYTES);
    assert_eq!((db.spec.mode(), db.spec.replicas), (Mode::Replicated, 1));
    assert_eq!(db.spec.task.unwrap().limits.unwrap().memory_bytes, 1 << 30);
    let notices = Vec::from_iter(stack.notices.iter().map(ToString::to_string)).join("\n");
    for expected in
        ["published ports: web", "scheduled jobs: report", "redirects: web", "backups: db"]
    {
        assert!(notices.contains(expected), "{notices}");
    }
}

#[test]
fn branch_file_chooses_sizes_and_scaling() {
    let file = "services: {web: {x-scaling: {replicas: '1..3', per-replica: 5}}}\nvolumes: {db: {driver_opts: {size: 3G}}}";
    let stack = convert(&[SHOP, file]).unwrap();
    assert_eq!(
        member(&stack, "web").routing.scaling.map(|range| (range.min_replicas, range.max_replicas)),
        Some((1, 1))
    );
    assert_eq!(stack.branch.unwrap().volumes["db"], 3 << 30);

    let error =
        convert(&[SHOP, "services: {db: {x-routes: [shop.example.org]}}"]).unwrap_err().to_string();
    assert!(error.contains("would both become pr-1-shop.preview.test"), "{error}");
}

#[test]
fn wrong_policies_are_refused_with_their_key() {
    for (old, new, expected) in [
        ("  route: allow=10.0.0.0/8\n", "", "`route` must limit the visitors"),
        ("{mask: ./mask.sh}", "{}", "x-branches.data.db: write `{mask: COMMAND}`"),
        ("data: {db:", "data: {dbs:", "x-branches.data.dbs: is not declared"),
        ("share: [maps]", "share: [keys]", "`keys` is not declared"),
        ("share: [maps]", "expires: 31d", "x-branches.expires: write a time of up to 30d"),
        ("share: [maps]", "maximum: 3", "x-branches.maximum: no such key"),
        ("allow=10.0.0.0/8", "sticky", "x-branches.route: takes only allow"),
    ] {
        let error =
            read_policy(&load_files(&[&SHOP.replace(old, new)]), "shop").unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    assert_eq!(
        read_policy(&load_files(&["x-branches: [main]\nservices: {}"]), "shop").unwrap(),
        None
    );
}

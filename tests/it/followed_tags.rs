//! Services that follow a tag, with Debian's `docker-registry`.

use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::image::TestImage;
use cluster_tests::{Cluster, until};

use crate::bad_input::registry::DockerRegistry;
use crate::images::allow_insecure_registry;

/// The example server exits at once with this variable.
const BROKEN: &str = "START_DELAY_MS=soon";
const COMPOSE: &str = "services:
  app:
    image: IMAGE
    ports: ['8080:80']
    x-follow: {tags: '1.4.*', schedule: 5s}
    deploy: {update_config: {monitor: 1s}}
";

struct Fixture {
    // The registry must stop before its lab.
    registry: DockerRegistry,
    cluster: Cluster,
}

impl Fixture {
    fn new(name: &str) -> Self {
        let cluster = Cluster::without_images(name, 1, 2, allow_insecure_registry);
        Self { registry: DockerRegistry::start(&cluster), cluster }
    }

    fn push(&self, tag: &str, variable: &str) {
        let archive = self.cluster.lab().dir().join("push.tar");
        TestImage::web(80, &[variable]).write_archive(&archive, &format!("web:{tag}"), |_| {});
        self.registry.push(&archive);
    }

    fn wait_for_version(&self, version: &str) {
        until("the version is served", SHORT_TIMEOUT, || {
            let (_, body) = self.cluster.get(self.cluster.address("worker-1"), 8080, "/version")?;
            if body.trim() == version { Ok(()) } else { Err(body) }
        });
    }

    fn wait_for_inspect(&self, service: &str, texts: &[&str]) -> String {
        let inspect = || {
            let output = self.cluster.ctl_ok(&["service", "inspect", service]);
            if texts.iter().all(|text| output.contains(text)) { Ok(output) } else { Err(output) }
        };
        until("`service inspect` shows the texts", SHORT_TIMEOUT, inspect).0
    }

    /// Waits for two more checks, so that at least one has run from beginning to end.
    fn wait_for_checks(&self) {
        let count = || self.registry.request_count("HEAD /v2/web/manifests/");
        let before = count();
        until("two checks", SHORT_TIMEOUT, || {
            if count() >= before + 2 { Ok(()) } else { Err(count().to_string()) }
        });
    }

    fn revision_count(&self, service: &str) -> usize {
        self.cluster.json(&["service", "history", service]).as_array().expect("a list").len()
    }
}

#[test]
fn highest_matching_tag_is_deployed_and_a_broken_one_is_tried_once() {
    let fixture = Fixture::new("follow-pattern");
    let cluster = &fixture.cluster;
    fixture.push("1.4.9", "WEB_VERSION=1.4.9");
    let file = cluster.lab().dir().join("compose.yaml");
    let compose = COMPOSE.replace("IMAGE", &fixture.registry.image_reference("web:1.4.9"));
    std::fs::write(&file, compose).expect("the Compose file");
    let deploy = ["stack", "deploy", "-c", file.to_str().expect("a path"), "shop"];
    cluster.ctl_ok(&deploy);
    fixture.wait_for_inspect("shop_app", &["1.4.*, checked every 5s", "newest image is 1.4.9@"]);

    for tag in ["1.5.0", "1.4.12-rc1", "1.4.10"] {
        fixture.push(tag, &format!("WEB_VERSION={tag}"));
    }
    fixture.wait_for_version("1.4.10");

    fixture.push("1.4.11", BROKEN);
    fixture.wait_for_inspect("shop_app", &["newest image is 1.4.11@", "rolled back to revision 2"]);
    fixture.wait_for_version("1.4.10");
    fixture.wait_for_checks();
    let pulls = || fixture.registry.request_count("GET /v2/web/manifests/");
    let pulls_before = pulls();

    // The file still names 1.4.9.
    cluster.ctl_ok(&deploy);
    let version = || cluster.json(&["service", "inspect", "shop_app"])["version"].clone();
    let version_before = version();
    cluster.ctl_ok(&deploy);
    fixture.wait_for_checks();
    assert!(version_before.is_number() && version() == version_before, "an idle deploy wrote");
    assert_eq!(fixture.revision_count("shop_app"), 3);
    assert_eq!(pulls(), pulls_before, "checks without a release need no pull");

    fixture.push("1.4.13", "WEB_VERSION=1.4.13");
    fixture.wait_for_version("1.4.13");
}

#[test]
fn moved_tag_is_deployed_and_a_rollback_holds() {
    let fixture = Fixture::new("follow-tag");
    let cluster = &fixture.cluster;
    fixture.push("stable", "WEB_VERSION=first");
    let image = fixture.registry.image_reference("web:stable");
    let create = ["service", "create", "--name=blog", "--publish=8080:80", "--update-monitor=1s"];
    cluster.ctl_fails(
        2,
        &["--follow", "does not match"],
        &[&create[..], &["--follow=1.*", &image]].concat(),
    );
    cluster.ctl_ok(&[&create[..], &["--follow=tag", "--follow-schedule=5s", &image]].concat());
    fixture.push("stable", "WEB_VERSION=second");
    fixture.wait_for_version("second");

    cluster.ctl_ok(&["service", "rollback", "blog"]);
    fixture.wait_for_checks();
    fixture.wait_for_version("first");
    assert_eq!(fixture.revision_count("blog"), 2);

    // A stale mirror offers an earlier image again.
    fixture.push("stable", "WEB_VERSION=third");
    fixture.wait_for_version("third");
    fixture.push("stable", "WEB_VERSION=first");
    fixture.wait_for_checks();
    fixture.wait_for_version("third");
    assert_eq!(fixture.revision_count("blog"), 3);

    // A failed check is shown, and changes no task.
    let absent = fixture.registry.image_reference("absent:1");
    cluster.ctl_ok(&["service", "create", "--name=lost", "--replicas=0", "--follow=tag", &absent]);
    fixture.wait_for_inspect("lost", &["failing, first"]);
    assert_eq!(fixture.revision_count("lost"), 1);
    cluster.ctl_ok(&["service", "update", "--follow=off", "lost"]);
    assert!(!cluster.ctl_ok(&["service", "inspect", "lost"]).contains("cluster.follow"));

    TestImage::web(80, &[]).load(cluster.lab(), "local:1");
    let refused = cluster.ctl(&["service", "create", "--name=local", "--follow=tag", "local:1"]);
    assert!(
        refused.code != 0 && refused.stderr.contains("loaded from an archive"),
        "{}",
        refused.stderr
    );
}

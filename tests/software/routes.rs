//! Tests of third-party servers behind ingress routes.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::machine::{TestMachine, ensure_contains, ensure_eq};

/// The routes specify no port, so each uses the port that its image exposes.
const SHOP_COMPOSE: &str = r#"
services:
  files:
    image: nginx:1
    volumes: ["./long.txt:/usr/share/nginx/html/docs/index.html:ro"]
    labels:
      - traefik.http.routers.files.rule=Host(`shop.test`)
      - traefik.http.routers.files.entrypoints=websecure
      - traefik.http.routers.files.middlewares=small
      - traefik.http.middlewares.small.compress=true
  book:
    image: guestbook:1
    environment: {DATABASE_URL: "postgresql://postgres:open@db/postgres"}
    x-routes: ["shop.test/book,strip"]
  db:
    image: postgres:15
    environment: {POSTGRES_PASSWORD: open}
"#;

/// Routes send the HTTPS requests for one host name to nginx or to Gunicorn, depending on the path.
#[test]
fn nginx_and_gunicorn_share_a_host_name() {
    let machine = TestMachine::with_workers("routes-site", 2, &["postgres", "guestbook", "nginx"]);
    let cluster = &machine.cluster;
    let long_text = "0123456789".repeat(500);
    machine.write_file("long.txt", &long_text);
    let compose = machine.write_file("compose.yaml", SHOP_COMPOSE).display().to_string();
    cluster.ctl_ok(&["stack", "deploy", "-c", &compose, "shop"]);
    let ca = machine.write_file("ca.pem", &cluster.ctl_ok(&["route", "ca"])).display().to_string();
    let fetch = |options: &[&str], path: &str| {
        let (worker, url) = (format!("::{}:", machine.address), format!("https://shop.test{path}"));
        let curl = ["curl", "-sS", "--fail", "--max-time", "20", "--noproxy", "*", "--cacert", &ca];
        machine.run_on_client(&[&curl, &["--connect-to", &worker][..], options, &[&url]].concat())
    };

    // nginx redirects to the directory with an `http://` URL, and the ingress redirects that back to HTTPS.
    machine.wait_until("the directory index is served", || {
        ensure_eq(&fetch(&["--location"], "/docs")?, &long_text)
    });
    let compressed = fetch(&["--compressed", "--include"], "/docs/").expect("the page");
    assert!(compressed.contains("content-encoding: ") && compressed.ends_with(&long_text));
    let part = fetch(&["--compressed", "--range", "1003-3002"], "/docs/");
    assert_eq!(part.as_deref(), Ok(&long_text[1003..3003]));

    machine.wait_until("an entry is added", || {
        ensure_contains(&fetch(&["--data", "name=Ada"], "/book")?, "thank you")
    });
    let chunked = ["--http1.1", "--header", "Transfer-Encoding: chunked", "--data", "name=Grace"];
    assert_eq!(fetch(&chunked, "/book/").as_deref(), Ok("thank you\n"));
    assert_eq!(fetch(&[], "/book").as_deref(), Ok("Ada\nGrace\n"));

    let stop_flag = AtomicBool::new(false);
    let responses = std::thread::scope(|scope| {
        let client = scope.spawn(|| {
            let until_stopped =
                std::iter::repeat(()).take_while(|()| !stop_flag.load(Ordering::Relaxed));
            until_stopped.map(|()| fetch(&["--data", "name=Edsger"], "/book")).collect::<Vec<_>>()
        });
        let updated = cluster.ctl(&["service", "update", "--env-add", "ROUND=2", "shop_book"]);
        stop_flag.store(true, Ordering::Relaxed);
        assert_eq!(updated.code, 0, "{updated:?}");
        client.join().expect("the client exits")
    });
    let responses: Vec<String> =
        responses.into_iter().collect::<Result<_, _>>().expect("no failure");
    let names = fetch(&[], "/book").expect("the names");
    assert!(!responses.is_empty());
    assert_eq!(names.matches("Edsger").count(), responses.len(), "each POST counts once");

    // The manager derives this advice by parsing the worker's warning, so both must use the same wording.
    let wrong_port = ["--detach", "--route-add", "wrong.test,port=3000", "shop_files"];
    cluster.ctl_ok(&[&["service", "update"][..], &wrong_port].concat());
    machine.wait_until("the advice for a wrong port", || {
        ensure_contains(
            &cluster.ctl_ok(&["route", "ls", "wrong.test", "--output", "json"]),
            "`port=80`",
        )
    });
}

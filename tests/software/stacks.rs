//! Compose files as they are, on three workers.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::apps::{BLOG_TITLE, install_wordpress};
use crate::machine::{Machine, has};

const BOOK: &str = r#"
x-database: &database postgresql://postgres:${PASSWORD}@db/postgres

services:
  front:
    image: nginx:1
    ports: ["80:80"]
    depends_on: [book]
    environment: {BACKEND: "book:8000"}
    volumes: ["./front.conf:/etc/nginx/templates/default.conf.template:ro"]
    healthcheck: {test: [CMD, bash, -c, "exec 3<>/dev/tcp/localhost/80"], interval: 1s}
    deploy: {replicas: 2, update_config: {order: start-first}}
  book:
    image: guestbook:1
    environment: {DATABASE_URL: *database}
    depends_on:
      migrate: {condition: service_completed_successfully}
    deploy: {replicas: 2}
  migrate:
    image: postgres:15
    command: ["psql", *database, "-c", "CREATE TABLE IF NOT EXISTS guests (id serial PRIMARY KEY, name text NOT NULL)"]
    depends_on:
      db: {condition: service_healthy}
    restart: "no"
  db:
    image: postgres:15
    environment: {POSTGRES_PASSWORD: "${PASSWORD}"}
    healthcheck: {test: [CMD, pg_isready, --host, localhost], interval: 1s}
    volumes: ["names:/var/lib/postgresql/data"]

volumes:
  names:
"#;

fn front(header: &str) -> String {
    format!(
        "server {{\n\
         listen 80;\n\
         add_header X-Shop {header};\n\
         location / {{ proxy_pass http://${{BACKEND}}; }}\n\
         }}\n"
    )
}

/// PostgreSQL, a migration, a Python application and nginx: each is killed, the database's node is drained, and nginx
/// gets another configuration while people read.
#[test]
fn a_guest_book_is_deployed_from_its_compose_file() {
    let machine = Machine::several("stack", 3, &["postgres", "guestbook", "nginx"]);
    let cluster = &machine.cluster;
    let compose = machine.file("compose.yaml", BOOK).display().to_string();
    machine.file(".env", "PASSWORD=open\n");
    machine.file("front.conf", &front("one"));
    let deploy = || cluster.good(&["stack", "deploy", "-c", &compose, "shop"]);
    deploy();
    machine.wait("a guest signs", || {
        has(&machine.curl(80, &["--data", "name=Ada"], "/")?, "thank you")
    });
    let names = || has(&machine.curl(80, &[], "/")?, "Ada");
    for service in ["shop_front", "shop_book", "shop_db"] {
        machine.kill(service);
        machine.wait(&format!("the names after {service} was killed"), names);
    }

    let node = cluster.running("shop_db").remove(0).node;
    cluster.good(&["node", "drain", &node]);
    machine.wait("the names on another node", || {
        let elsewhere = cluster.running("shop_db").iter().any(|task| task.node != node);
        if elsewhere { names() } else { Err(format!("the database is on {node}")) }
    });
    cluster.good(&["node", "undrain", &node]);

    let is_over = AtomicBool::new(false);
    let failed = std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let mut failed = Vec::new();
            while !is_over.load(Ordering::Relaxed) {
                failed.extend(machine.curl(80, &[], "/healthz").err());
                std::thread::sleep(Duration::from_millis(20));
            }
            failed
        });
        machine.file("front.conf", &front("two"));
        let deployed = cluster.ctl(&["stack", "deploy", "-c", &compose, "shop"]);
        is_over.store(true, Ordering::Relaxed);
        assert_eq!(deployed.code, 0, "{deployed:?}");
        reader.join().expect("the reader ends")
    });
    assert_eq!(failed, Vec::<String>::new());
    has(&machine.curl(80, &["--include"], "/healthz").expect("an answer"), "X-Shop: two")
        .expect("new");
    names().expect("the names are there");
}

const BLOG: &str = "
services:
  proxy:
    image: nginx:1
    ports: ['80:80']
    depends_on: [wordpress]
    environment: {BACKEND: 'wordpress:80'}
    volumes: ['./front.conf:/etc/nginx/templates/default.conf.template:ro']
  wordpress:
    image: wordpress:6
    restart: always
    depends_on: [db]
    environment:
      WORDPRESS_DB_HOST: db
      WORDPRESS_DB_NAME: blog
      WORDPRESS_DB_USER: blog
      WORDPRESS_DB_PASSWORD: open
    volumes: ['wordpress:/var/www/html']
  db:
    image: mariadb:10
    restart: always
    environment:
      MARIADB_DATABASE: blog
      MARIADB_USER: blog
      MARIADB_PASSWORD: open
      MARIADB_ROOT_PASSWORD: root
    volumes: ['db:/var/lib/mysql']

volumes: {wordpress: , db: }
";

#[test]
fn wordpress_is_deployed_from_its_compose_file() {
    let machine = Machine::several("blog", 3, &["mariadb", "wordpress", "nginx"]);
    let compose = machine.file("compose.yaml", BLOG).display().to_string();
    machine.file("front.conf", &front("one"));
    machine.cluster.good(&["stack", "deploy", "-c", &compose, "blog"]);
    install_wordpress(&machine);
    let page = || has(&machine.curl(80, &["--location"], "/")?, BLOG_TITLE);
    for service in ["blog_proxy", "blog_wordpress", "blog_db"] {
        machine.kill(service);
        machine.wait(&format!("the page after {service} was killed"), page);
    }
    let node = machine.cluster.running("blog_db").remove(0).node;
    machine.cluster.good(&["node", "drain", &node]);
    machine.wait("the page after the database has moved", page);
}

const QUEUE: &str = r#"
services:
  web:
    image: guestbook:1
    command: [python3, /web.py]
    ports: ["80:8000"]
    depends_on: [queue]
    configs: [web.py]
    deploy: {replicas: 2}
  worker:
    image: redis:7
    entrypoint: [/bin/sh, -c]
    command:
      - |
        while :; do
          name=$$(redis-cli -h queue --raw BLPOP names 1 | tail -n 1)
          [ -z "$$name" ] || redis-cli -h queue APPEND greeted "Hello $$name. "
        done
    depends_on: [queue]
    # The image's own asks a server.
    healthcheck: {disable: true}
    stop_grace_period: 1s
  queue:
    image: redis:7
    volumes: ["names:/data"]

configs:
  web.py:
    content: |
      import http.server, socket
      def ask(line):
          with socket.create_connection(("queue", 6379), 2) as queue:
              queue.sendall(line.encode() + b"\r\n")
              return queue.recv(65536)
      class Web(http.server.BaseHTTPRequestHandler):
          def do_GET(self):
              self.answer(ask("GET greeted"))
          def do_POST(self):
              name = self.rfile.read(int(self.headers["Content-Length"])).decode()
              self.answer(ask("RPUSH names " + name))
          def answer(self, body):
              self.send_response(200)
              self.end_headers()
              self.wfile.write(body)
      http.server.ThreadingHTTPServer(("", 8000), Web).serve_forever()

volumes: {names: }
"#;

/// What people ask for on one node is done on another.
#[test]
fn a_queue_is_deployed_from_its_compose_file() {
    let machine = Machine::several("queue", 3, &["redis", "guestbook"]);
    let compose = machine.file("compose.yaml", QUEUE).display().to_string();
    machine.cluster.good(&["stack", "deploy", "-c", &compose, "hello"]);
    let greet = |name: &str| {
        machine
            .wait(&format!("{name} comes"), || machine.curl(80, &["--data", name], "/").map(drop));
        machine.wait(&format!("{name} is greeted"), || {
            has(&machine.curl(80, &[], "/")?, &format!("Hello {name}."))
        });
    };
    greet("Ada");
    for (service, name) in
        [("hello_web", "Grace"), ("hello_worker", "Edsger"), ("hello_queue", "Barbara")]
    {
        machine.kill(service);
        greet(name);
    }
    // Redis saves its keys when it is asked to end, and they follow it.
    let node = machine.cluster.running("hello_queue").remove(0).node;
    machine.cluster.good(&["node", "drain", &node]);
    greet("Frances");
    has(&machine.curl(80, &[], "/").expect("greetings"), "Hello Barbara.").expect("it is there");
}

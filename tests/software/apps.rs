//! Tests of third-party applications, alone and together with their databases and proxies.

use crate::machine::{GATEWAY, TestMachine, ensure_contains, ensure_eq};

const NGINX_CONFIG: &str = "server {\n\
    listen 80;\n\
    location / { proxy_pass http://${BACKEND}; proxy_next_upstream error timeout; }\n\
}\n";

/// Runs nginx in front of a Python application that uses PostgreSQL.
#[test]
fn guest_book_keeps_entries_across_restarts() {
    let machine = TestMachine::with_images("book", &["postgres", "guestbook", "nginx"]);
    let volume = "type=volume,source=names,target=/var/lib/postgresql/data";
    let database = ["--publish", "5432:5432", "--mount", volume, "--env", "POSTGRES_PASSWORD=open"];
    machine.create_service("db", &[&database[..], &["postgres:15"]].concat());

    let url = "DATABASE_URL=postgresql://postgres:open@db/postgres";
    let book_args = ["--replicas", "2", "--env", url, "guestbook:1"];
    machine.create_service("book", &book_args);

    let config = machine.write_file("front.conf", NGINX_CONFIG);
    let source = config.display();
    let mount =
        format!("type=bind,source={source},target=/etc/nginx/templates/default.conf.template");
    let front_args =
        ["--publish", "80:80", "--mount", &mount, "--env", "BACKEND=book:8000", "nginx:1"];
    machine.create_service("front", &front_args);

    machine.wait_until("an entry is added", || {
        ensure_contains(&machine.curl(80, &["--data", "name=Ada"], "/")?, "thank you")
    });
    let check_entry = || ensure_contains(&machine.curl(80, &[], "/")?, "Ada");
    machine.exercise_lifecycle("db", "received fast shutdown request", check_entry);
    // Query the database directly with its own client, too.
    let address = machine.address.to_string();
    let psql = ["env", "PGPASSWORD=open", "/usr/lib/postgresql/15/bin/psql", "--host", &address];
    let query = ["--user", "postgres", "-Atc", "SELECT count(*) FROM guests WHERE name = 'Ada'"];
    let count = machine.run_image_tool("db", &[&psql[..], &query].concat());
    assert_eq!(count.as_deref().map(str::trim), Ok("1"));

    machine.restart_service("book", "Handling signal: term");
    machine.restart_service("front", "signal 3 (SIGQUIT) received");
    machine.wait_until("the entry is served after all restarts", check_entry);
}

/// The image has more than a thousand packages in deeply nested directories.
#[test]
fn node_app_loads_all_its_packages() {
    let machine = TestMachine::with_images("node", &["node"]);
    machine.create_service("app", &["--publish", "3000:3000", "node:18"]);
    machine.exercise_lifecycle("app", "SIGTERM: closing", || {
        let response = machine.curl(3000, &[], "/")?;
        let count = response.split("\"packages\":").nth(1).and_then(|rest| rest.strip_suffix('}'));
        match count.and_then(|count| count.parse::<u32>().ok()) {
            Some(1000..) => Ok(()),
            _ => Err(response),
        }
    });
}

#[test]
fn tomcat_compiles_and_serves_a_page() {
    let machine = TestMachine::with_images("tomcat", &["tomcat"]);
    machine
        .create_service("java", &["--publish", "8080:8080", "--limit-memory", "512M", "tomcat:10"]);
    machine.exercise_lifecycle("java", "Destroying ProtocolHandler", || {
        // By default a JVM's heap is a quarter of the memory limit. The host has more memory, so this shows that the
        // JVM sees the limit.
        ensure_eq(&machine.curl(8080, &[], "/")?, "Java 17, 123 MiB")
    });
}

/// Installs WordPress through its web form. It uses MariaDB, and keeps its own files in a volume, too.
#[test]
fn wordpress_stays_installed_across_restarts() {
    let machine = TestMachine::with_images("wordpress", &["mariadb", "wordpress"]);
    let database =
        ["--publish", "3306:3306", "--mount", "type=volume,source=db,target=/var/lib/mysql"];
    let env = ["--env", "MARIADB_ROOT_PASSWORD=root", "--env", "MARIADB_DATABASE=blog"];
    let user = ["--env", "MARIADB_USER=blog", "--env", "MARIADB_PASSWORD=open", "mariadb:10"];
    machine.create_service("db", &[&database[..], &env, &user].concat());

    let host = format!("WORDPRESS_DB_HOST={GATEWAY}");
    let blog = ["--publish", "80:80", "--mount", "type=volume,source=blog,target=/var/www/html"];
    let env =
        ["--env", &host, "--env", "WORDPRESS_DB_NAME=blog", "--env", "WORDPRESS_DB_USER=blog"];
    let rest = ["--env", "WORDPRESS_DB_PASSWORD=open", "wordpress:6"];
    machine.create_service("blog", &[&blog[..], &env, &rest].concat());

    install_wordpress(&machine);
    let check_page = || ensure_contains(&machine.curl(80, &["--location"], "/")?, BLOG_TITLE);
    machine.exercise_lifecycle("blog", "shutting down gracefully", check_page);
    machine.exercise_lifecycle("db", "Shutdown complete", check_page);
}

/// The title that the front page shows after [`install_wordpress`].
pub const BLOG_TITLE: &str = "Real software";

/// Submits the installation form of a new WordPress site.
pub fn install_wordpress(machine: &TestMachine) {
    let title = format!("weblog_title={BLOG_TITLE}");
    let form = [
        "--data-urlencode",
        &title,
        "--data",
        "user_name=ada&admin_password=lovelace&admin_password2=lovelace&pw_weak=on",
        "--data-urlencode",
        "admin_email=ada@example.com",
    ];
    machine.wait_until("WordPress is installed", || {
        ensure_contains(&machine.curl(80, &form, "/wp-admin/install.php?step=2")?, "Success!")
    });
}

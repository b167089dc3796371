//! Applications, alone and with what they need.

use crate::machine::{GATEWAY, Machine, has, same};

const FRONT: &str = "server {\n\
    listen 80;\n\
    location / { proxy_pass http://${BACKEND}; proxy_next_upstream error timeout; }\n\
}\n";

/// nginx in front of a Python application in front of PostgreSQL.
#[test]
fn a_guest_book_keeps_its_names() {
    let machine = Machine::with("book", &["postgres", "guestbook", "nginx"]);
    let names = "type=volume,source=names,target=/var/lib/postgresql/data";
    let database = ["--publish", "5432:5432", "--mount", names, "--env", "POSTGRES_PASSWORD=open"];
    machine.create("db", &[&database[..], &["postgres:15"]].concat());

    let url = "DATABASE_URL=postgresql://postgres:open@db/postgres";
    let book = ["--replicas", "2", "--env", url, "guestbook:1"];
    machine.create("book", &book);

    let front = machine.file("front.conf", FRONT);
    let source = front.display();
    let mount =
        format!("type=bind,source={source},target=/etc/nginx/templates/default.conf.template");
    let front = ["--publish", "80:80", "--mount", &mount, "--env", "BACKEND=book:8000", "nginx:1"];
    machine.create("front", &front);

    machine.wait("a guest signs", || {
        has(&machine.curl(80, &["--data", "name=Ada"], "/")?, "thank you")
    });
    let names = || has(&machine.curl(80, &[], "/")?, "Ada");
    machine.operate("db", "received fast shutdown request", names);
    // As a database's own client sees it.
    let address = machine.address.to_string();
    let psql = ["env", "PGPASSWORD=open", "/usr/lib/postgresql/15/bin/psql", "--host", &address];
    let query = ["--user", "postgres", "-Atc", "SELECT count(*) FROM guests WHERE name = 'Ada'"];
    let count = machine.tool("db", &[&psql[..], &query].concat());
    assert_eq!(count.as_deref().map(str::trim), Ok("1"));

    machine.restart("book", "Handling signal: term");
    machine.restart("front", "signal 3 (SIGQUIT) received");
    machine.wait("the names after all is new", names);
}

/// A thousand packages and more, whose folders are deep.
#[test]
fn node_with_its_packages() {
    let machine = Machine::with("node", &["node"]);
    machine.create("app", &["--publish", "3000:3000", "node:18"]);
    machine.operate("app", "SIGTERM: closing", || {
        let answer = machine.curl(3000, &[], "/")?;
        let count = answer.split("\"packages\":").nth(1).and_then(|rest| rest.strip_suffix('}'));
        match count.and_then(|count| count.parse::<u32>().ok()) {
            Some(1000..) => Ok(()),
            _ => Err(answer),
        }
    });
}

#[test]
fn tomcat_compiles_and_serves_a_page() {
    let machine = Machine::with("tomcat", &["tomcat"]);
    machine.create("java", &["--publish", "8080:8080", "--limit-memory", "512M", "tomcat:10"]);
    machine.operate("java", "Destroying ProtocolHandler", || {
        // The machine has more; a JVM takes a quarter of what it may have.
        same(&machine.curl(8080, &[], "/")?, "Java 17, 123 MiB")
    });
}

/// Installed through its own form, in front of MariaDB; its files are in a volume, too.
#[test]
fn wordpress_is_installed_and_stays_so() {
    let machine = Machine::with("wordpress", &["mariadb", "wordpress"]);
    let database =
        ["--publish", "3306:3306", "--mount", "type=volume,source=db,target=/var/lib/mysql"];
    let env = ["--env", "MARIADB_ROOT_PASSWORD=root", "--env", "MARIADB_DATABASE=blog"];
    let user = ["--env", "MARIADB_USER=blog", "--env", "MARIADB_PASSWORD=open", "mariadb:10"];
    machine.create("db", &[&database[..], &env, &user].concat());

    let host = format!("WORDPRESS_DB_HOST={GATEWAY}");
    let blog = ["--publish", "80:80", "--mount", "type=volume,source=blog,target=/var/www/html"];
    let env =
        ["--env", &host, "--env", "WORDPRESS_DB_NAME=blog", "--env", "WORDPRESS_DB_USER=blog"];
    let rest = ["--env", "WORDPRESS_DB_PASSWORD=open", "wordpress:6"];
    machine.create("blog", &[&blog[..], &env, &rest].concat());

    install_wordpress(&machine);
    let page = || has(&machine.curl(80, &["--location"], "/")?, BLOG_TITLE);
    machine.operate("blog", "shutting down gracefully", page);
    machine.operate("db", "Shutdown complete", page);
}

/// What the first page shows then.
pub const BLOG_TITLE: &str = "Real software";

/// Fills in the form that a new WordPress begins with.
pub fn install_wordpress(machine: &Machine) {
    let title = format!("weblog_title={BLOG_TITLE}");
    let form = [
        "--data-urlencode",
        &title,
        "--data",
        "user_name=ada&admin_password=lovelace&admin_password2=lovelace&pw_weak=on",
        "--data-urlencode",
        "admin_email=ada@example.com",
    ];
    machine.wait("WordPress is installed", || {
        has(&machine.curl(80, &form, "/wp-admin/install.php?step=2")?, "Success!")
    });
}

use super::*;
use crate::emit;

fn loaded(texts: &[&str], files: &[(&str, &str)]) -> Result<Loaded, Problem> {
    let sources: Vec<Source> = (1..)
        .zip(texts)
        .map(|(number, text)| Source { name: format!("{number}.yaml"), text: (*text).to_owned() })
        .collect();
    let variables = |name: &str| (name == "TAG").then(|| "7".to_owned());
    let read = |path: &str| {
        let found = files.iter().find(|(name, _)| *name == path.trim_start_matches("./"));
        found.map(|(_, text)| (*text).to_owned()).ok_or_else(|| "is not there".to_owned())
    };
    load(&sources, &Outside { variables: &variables, read: &read })
}

fn printed(texts: &[&str], files: &[(&str, &str)]) -> String {
    emit(&loaded(texts, files).unwrap().root)
}

#[test]
fn short_forms_become_long_ones() {
    let text = "services:
  web:
    image: shop:${TAG}
    environment: [A=1, B]
    ports: ['127.0.0.1:80:8080/udp', 9000]
    volumes: [./c:/c:ro, data:/d, /e]
    depends_on: [db]
    env_file: .env
    tmpfs: /run
";
    let wanted = "services:
  web:
    image: shop:7
    environment:
      A: \"1\"
      B:
    ports:
      - host_ip: 127.0.0.1
        published: \"80\"
        target: 8080
        protocol: udp
      - target: 9000
        protocol: tcp
    volumes:
      - type: bind
        source: ./c
        target: /c
        read_only: true
      - type: volume
        source: data
        target: /d
      - type: volume
        target: /e
    depends_on:
      db:
        condition: service_started
    env_file:
      - path: .env
    tmpfs:
      - /run
";
    assert_eq!(printed(&[text], &[]), wanted);
    assert_eq!(printed(&[wanted], &[]), wanted);
}

#[test]
fn a_further_file_changes_key_by_key() {
    let base = "services:
  web: {image: a, command: [x, y], environment: [A=1, B=2], ports: ['80:80'], volumes: ['a:/a'], dns: 1.1.1.1}
";
    let over = "services:
  web: {command: [z], environment: {B: 3}, ports: ['81:80'], volumes: ['b:/a'], dns: !reset null}
  db: {image: b}
";
    let root = loaded(&[base, over], &[]).unwrap().root;
    let services = root.map().unwrap().get("services").unwrap().map().unwrap();
    let web = services.get("web").unwrap().map().unwrap();
    let text = emit(services.get("web").unwrap());
    assert!(text.contains("A: \"1\"") && text.contains("B: 3"), "{text}");
    assert!(text.contains("- z") && !text.contains("- x"), "{text}");
    assert!(text.contains("source: b") && !text.contains("source: a"), "{text}");
    assert!(text.contains("\"81\"") && text.contains("\"80\""), "{text}");
    assert!(web.get("dns").is_none() && services.get("db").is_some());
}

#[test]
fn services_extend_others_here_and_elsewhere() {
    let text = "services:
  web: {extends: {service: base, file: sub/common.yaml}, image: mine}
  job: {extends: web, command: run}
";
    let common = "services:\n  base: {image: theirs, init: true, volumes: ['./x:/x'], extends: {service: root}}\n  root: {user: me}\n";
    let text = printed(&[text], &[("sub/common.yaml", common)]);
    assert_eq!(text.matches("image: mine").count(), 2, "{text}");
    assert_eq!(text.matches("user: me").count(), 2, "{text}");
    assert!(text.contains("source: ./sub/x"), "{text}");
    let error = loaded(&["services:\n  a: {extends: b}\n  b: {extends: a}\n"], &[]).unwrap_err();
    assert!(error.problem.contains("leads back"), "{error}");
}

/// Many write the file's own name there.
#[test]
fn files_may_extend_themselves_and_each_other() {
    let text = "services:
  base: {image: theirs, init: true}
  web: {extends: {service: base, file: 1.yaml}, user: me}
";
    let text = printed(&[text], &[("1.yaml", text)]);
    assert_eq!(text.matches("image: theirs").count(), 2, "{text}");
    let circle = "services:\n  a: {extends: {service: a, file: 1.yaml}}\n";
    let error = loaded(&[circle], &[("1.yaml", circle)]).unwrap_err();
    assert!(error.problem.contains("circle") || error.problem.contains("leads back"), "{error}");
}

#[test]
fn the_last_word_counts() {
    let text = "services:
  web:
    image: x
    environment: {A: a, B: b}
    volumes: ['/x:/run', '/y:/run', 'data:/data:nocopy']
    secrets: [s, s]
";
    let over = "services:\n  web: {environment: [A]}\n";
    let loaded = loaded(&[text, over], &[]).unwrap();
    let web = loaded.root.map().unwrap().get("services").unwrap().map().unwrap().get("web");
    let web = web.unwrap().map().unwrap();
    let environment = web.get("environment").unwrap().map().unwrap();
    assert!(environment.get("A").unwrap().is_null(), "it comes from outside");
    assert_eq!(environment.text("B"), Some("b"));
    let text = emit(web.get("volumes").unwrap());
    assert!(text.contains("/y") && !text.contains("/x") && text.contains("nocopy: true"), "{text}");
    assert_eq!(emit(web.get("secrets").unwrap()).matches("source: s").count(), 1);
}

#[test]
fn included_files_have_their_own_folder_and_variables() {
    let text = "include:\n  - path: sub/db.yaml\nservices:\n  web: {image: a}\n";
    let files = [
        ("sub/db.yaml", "services:\n  db: {image: 'db:${VERSION}', env_file: x.env}\n"),
        ("sub/.env", "VERSION=15\n"),
    ];
    let printed = printed(&[text], &files);
    assert!(printed.contains("db:15") && printed.contains("sub/x.env"), "{printed}");
    // The second file counts from where the first one is, and files of variables from here.
    let text = "include:\n  - {path: [sub/db.yaml, over.yaml], env_file: [a.env, b.env]}\n";
    let more = [
        ("over.yaml", "services:\n  db: {volumes: ['./x:/x']}\n"),
        ("a.env", "VERSION=1\n"),
        ("b.env", "VERSION=2\n"),
    ];
    let included = self::printed(&[text], &[&files[..], &more[..]].concat());
    assert!(included.contains("db:2") && included.contains("source: ./sub/x"), "{included}");
    let error = loaded(&["include: [https://example.net/x.yaml]\n"], &[]).unwrap_err();
    assert!(
        error.to_string().contains("1.yaml:1") && error.problem.contains("download"),
        "{error}"
    );
    let error = loaded(&["services: {}\ninclude: [gone.yaml]\n"], &[]).unwrap_err();
    assert!(error.to_string().contains("1.yaml:2: gone.yaml: is not there"), "{error}");
}

/// The place of a key decides what becomes of it, as in `override/merge.go` of compose-go.
#[test]
fn services_may_be_called_as_keys_are() {
    let base = "services:
  test: {image: a, ports: ['80:80'], environment: {A: 1}, networks: {test: {aliases: [x]}}}
  command: {image: a, user: me}
  logging: {image: a, driver: x}
";
    let over = "services:
  test: {image: b, networks: {test: {aliases: [y]}}}
  command: {image: b}
  logging: {driver: y}
";
    let text = printed(&[base, over], &[]);
    for kept in ["published: \"80\"", "A: 1", "- x", "- y", "user: me"] {
        assert!(text.contains(kept), "{kept}: {text}");
    }
    assert_eq!((text.matches("image: b").count(), text.matches("image: a").count()), (2, 1));
}

#[test]
fn commands_are_never_joined() {
    let checked = |word: &str| {
        format!(
            "command: [run, {word}], entrypoint: [{word}], healthcheck: {{test: [CMD, {word}], retries: 3}}"
        )
    };
    let text = format!(
        "services:\n  base: {{image: a, {}, logging: {{driver: x, options: {{a: b}}}}}}\n  web: {{extends: base, {}, \
         logging: {{driver: y}}}}\n",
        checked("old"),
        checked("new")
    );
    let root = loaded(&[&text], &[]).unwrap().root;
    let web = emit(root.map().unwrap().get("services").unwrap().map().unwrap().get("web").unwrap());
    assert!(!web.contains("old") && web.matches("new").count() == 3, "{web}");
    assert!(!web.contains("a: b") && web.contains("retries: 3"), "{web}");
}

/// `command:` alone is the image's own, also on top of another file's.
#[test]
fn an_empty_command_takes_one_back() {
    let base = "services:\n  web: {image: a, command: sleep 1, entrypoint: [x], labels: {A: 1}, user: me}\n";
    let over = "services:\n  web:\n    command:\n    entrypoint:\n    labels: {A: }\n    user:\n";
    let text = printed(&[base, over], &[]);
    assert!(!text.contains("sleep") && !text.contains("- x") && !text.contains("A: 1"), "{text}");
    assert!(text.contains("user: me"), "{text}");
}

#[test]
fn each_thing_of_a_list_stands_there_once() {
    let base = "services:
  web: {image: a, env_file: [a.env, b.env], cap_add: [X], ports: ['80:80'], devices: ['/dev/a:/dev/x'], tmpfs: [/run]}
networks: {default: {ipam: {config: [{subnet: 10.1.0.0/16}]}}}
";
    let over = "services:
  web: {env_file: a.env, cap_add: [X, Y], ports: ['0.0.0.0:80:80/tcp'], devices: ['/dev/b:/dev/x'], tmpfs: '/run:size=1m'}
networks: {default: {ipam: {config: [{subnet: 10.2.0.0/16}]}}}
";
    let text = printed(&[base, over], &[]);
    let count = |part: &str| text.matches(part).count();
    assert_eq!(
        (count("a.env"), count("- X"), count("published"), count("/dev/x"), count("/run")),
        (1, 1, 1, 1, 1)
    );
    assert!(text.find("a.env") < text.find("b.env") && !text.contains("10.1"), "{text}");
}

#[test]
fn included_files_come_before_what_extends_them() {
    let text = "include: [one/a.yaml, two/b.yaml]\nservices:\n  web: {extends: base, user: me}\n";
    let files = [
        (
            "one/a.yaml",
            "name: one\nservices:\n  base: {image: first, build: {additional_contexts: {x: ../x, y: 'docker-image://y'}}}\n",
        ),
        (
            "two/b.yaml",
            "services:\n  more: {image: x}\n  base: {image: second, label_file: l, init: true}\n",
        ),
    ];
    let root = loaded(&[text], &files).unwrap().root;
    let text = emit(&root);
    // Of two that are included, the first has the last word.
    assert!(text.matches("image: first").count() == 2 && !text.contains("second"), "{text}");
    assert_eq!(text.matches("init: true").count(), 2, "{text}");
    assert!(
        text.find("base:") < text.find("more:") && text.find("more:") < text.find("web:"),
        "{text}"
    );
    // Their folders are those that they count from, and their names are not that of the stack.
    for part in ["context: ./one", "x: ./x", "docker-image://y", "- ./two/l"] {
        assert!(text.contains(part), "{part}: {text}");
    }
    assert!(root.map().unwrap().get("name").is_none());
}

/// Docker Compose reads what is printed as the cluster does.
#[test]
fn what_a_variable_holds_is_printed_as_text() {
    let text = "services:
  web:
    environment:
      A: ${A:-000123}
      B: ${B:-False}
      C: False
      1: a
";
    let text = printed(&[text], &[]);
    for part in ["A: \"000123\"", "B: \"False\"", "C: False", "\"1\": a"] {
        assert!(text.contains(part), "{part}: {text}");
    }
}

#[test]
fn unset_variables_are_told_once() {
    let loaded = loaded(&["services:\n  a: {image: 'x:$V', user: $V}\n"], &[]).unwrap();
    let place = SourcePlace { file: "1.yaml".into(), line: 2 };
    assert_eq!(loaded.unset, [Unset { name: "V".into(), place, dollar: Unset::DOUBLED }]);
}

#[test]
fn what_is_no_compose_file_is_named() {
    let said = |text: &str| loaded(&[text], &[]).unwrap_err().to_string();
    assert!(said("").contains("1.yaml:1: is empty"));
    assert!(said("hello").contains("no Compose file"));
    assert!(said("services: web").contains("needs a block"));
    assert!(said("services:\n  - web:\n      image: a\n").contains("without a `-`"));
    let environment = "services:\n  web:\n    environment:\n      - A: secret\n";
    assert!(said(environment).ends_with("1.yaml:4: write `- A=…`, or `A: …` without the `-`"));
    assert!(said("services:\n  web: nginx\n").contains("1.yaml:2: services.web"));
    assert!(said("services:\n  web:\n  image: nginx\n").contains("indent `image` below `web`"));
    assert!(said("services:\n  web:\n    volumes:\n      -./a:/b\n").contains("a blank behind"));
    for path in ["C:\\data:/data", "C:/Users/me/data:/data", "c:/x:/data:ro"] {
        assert!(said(&format!("services:\n  web:\n    volumes: ['{path}']\n")).contains("Windows"));
    }
}

#[test]
fn after_a_reset_a_key_begins_anew() {
    let base = "services:\n  db: {image: a, volumes: ['old:/old']}\n";
    let reset = "services:\n  db: {volumes: !reset []}\n";
    let again = "services:\n  db: {volumes: ['data:/data']}\n";
    let all = printed(&[base, reset, again], &[]);
    assert!(all.contains("/data") && !all.contains("/old"), "{all}");
    let included = "include: [base.yaml]\nservices:\n  db: {volumes: !reset []}\n---\nservices:\n  db: {volumes: ['data:/data']}\n";
    let all = printed(&[included], &[("base.yaml", base)]);
    assert!(all.contains("/data") && !all.contains("/old"), "{all}");
}

use super::*;
use crate::emit;

fn load_texts(texts: &[&str], files: &[(&str, &str)]) -> Result<LoadedProject, ComposeError> {
    let sources: Vec<ComposeSource> = (1..)
        .zip(texts)
        .map(|(number, text)| ComposeSource {
            name: format!("{number}.yaml"),
            text: (*text).to_owned(),
        })
        .collect();
    let variables = |name: &str| (name == "TAG").then(|| "7".to_owned());
    let read = |path: &str| {
        let found = files.iter().find(|(name, _)| *name == path.trim_start_matches("./"));
        found.map(|(_, text)| (*text).to_owned()).ok_or_else(|| "is not there".to_owned())
    };
    load(&sources, &LoadContext { lookup_variable: &variables, read_file: &read })
}

fn render(texts: &[&str], files: &[(&str, &str)]) -> String {
    emit(&load_texts(texts, files).unwrap().root)
}

#[test]
fn short_syntax_expands_to_long_syntax() {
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
    let expected = "services:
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
    assert_eq!(render(&[text], &[]), expected);
    assert_eq!(render(&[expected], &[]), expected);
}

#[test]
fn override_file_merges_key_by_key() {
    let base = "services:
  web: {image: a, command: [x, y], environment: [A=1, B=2], ports: ['80:80'], volumes: ['a:/a'], dns: 1.1.1.1}
";
    let overlay = "services:
  web: {command: [z], environment: {B: 3}, ports: ['81:80'], volumes: ['b:/a'], dns: !reset null}
  db: {image: b}
";
    let root = load_texts(&[base, overlay], &[]).unwrap().root;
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
fn extends_works_within_and_across_files() {
    let text = "services:
  web: {extends: {service: base, file: sub/common.yaml}, image: mine}
  job: {extends: web, command: run}
";
    let common = "services:\n  base: {image: theirs, init: true, volumes: ['./x:/x'], extends: {service: root}}\n  root: {user: me}\n";
    let text = render(&[text], &[("sub/common.yaml", common)]);
    assert_eq!(text.matches("image: mine").count(), 2, "{text}");
    assert_eq!(text.matches("user: me").count(), 2, "{text}");
    assert!(text.contains("source: ./sub/x"), "{text}");
    let error =
        load_texts(&["services:\n  a: {extends: b}\n  b: {extends: a}\n"], &[]).unwrap_err();
    assert!(error.message.contains("leads back"), "{error}");
}

/// Users often put the file's own name in `extends.file`.
#[test]
fn extends_may_name_its_own_file() {
    let text = "services:
  base: {image: theirs, init: true}
  web: {extends: {service: base, file: 1.yaml}, user: me}
";
    let text = render(&[text], &[("1.yaml", text)]);
    assert_eq!(text.matches("image: theirs").count(), 2, "{text}");
    let cycle = "services:\n  a: {extends: {service: a, file: 1.yaml}}\n";
    let error = load_texts(&[cycle], &[("1.yaml", cycle)]).unwrap_err();
    assert!(error.message.contains("circle") || error.message.contains("leads back"), "{error}");
}

#[test]
fn last_definition_wins() {
    let text = "services:
  web:
    image: x
    environment: {A: a, B: b}
    volumes: ['/x:/run', '/y:/run', 'data:/data:nocopy']
    secrets: [s, s]
";
    let overlay = "services:\n  web: {environment: [A]}\n";
    let loaded = load_texts(&[text, overlay], &[]).unwrap();
    let web = loaded.root.map().unwrap().get("services").unwrap().map().unwrap().get("web");
    let web = web.unwrap().map().unwrap();
    let environment = web.get("environment").unwrap().map().unwrap();
    assert!(environment.get("A").unwrap().is_null(), "A is inherited from the environment");
    assert_eq!(environment.text("B"), Some("b"));
    let text = emit(web.get("volumes").unwrap());
    assert!(text.contains("/y") && !text.contains("/x") && text.contains("nocopy: true"), "{text}");
    assert_eq!(emit(web.get("secrets").unwrap()).matches("source: s").count(), 1);
}

#[test]
fn included_files_use_their_own_dir_and_variables() {
    let text = "include:\n  - path: sub/db.yaml\nservices:\n  web: {image: a}\n";
    let files = [
        ("sub/db.yaml", "services:\n  db: {image: 'db:${VERSION}', env_file: x.env}\n"),
        ("sub/.env", "VERSION=15\n"),
    ];
    let output = render(&[text], &files);
    assert!(output.contains("db:15") && output.contains("sub/x.env"), "{output}");
    // Paths in the second file of `path` are relative to the directory of the first file. `env_file` is relative to the
    // including file.
    let text = "include:\n  - {path: [sub/db.yaml, over.yaml], env_file: [a.env, b.env]}\n";
    let extra_files = [
        ("over.yaml", "services:\n  db: {volumes: ['./x:/x']}\n"),
        ("a.env", "VERSION=1\n"),
        ("b.env", "VERSION=2\n"),
    ];
    let included = self::render(&[text], &[&files[..], &extra_files[..]].concat());
    assert!(included.contains("db:2") && included.contains("source: ./sub/x"), "{included}");
    let error = load_texts(&["include: [https://example.net/x.yaml]\n"], &[]).unwrap_err();
    assert!(
        error.to_string().contains("1.yaml:1") && error.message.contains("download"),
        "{error}"
    );
    let error = load_texts(&["services: {}\ninclude: [gone.yaml]\n"], &[]).unwrap_err();
    assert!(error.to_string().contains("1.yaml:2: gone.yaml: is not there"), "{error}");
}

/// The merge rule depends on a key's full path, as in `override/merge.go` of compose-go.
#[test]
fn service_named_like_a_key_merges_normally() {
    let base = "services:
  test: {image: a, ports: ['80:80'], environment: {A: 1}, networks: {test: {aliases: [x]}}}
  command: {image: a, user: me}
  logging: {image: a, driver: x}
";
    let overlay = "services:
  test: {image: b, networks: {test: {aliases: [y]}}}
  command: {image: b}
  logging: {driver: y}
";
    let text = render(&[base, overlay], &[]);
    for expected in ["published: \"80\"", "A: 1", "- x", "- y", "user: me"] {
        assert!(text.contains(expected), "{expected}: {text}");
    }
    assert_eq!((text.matches("image: b").count(), text.matches("image: a").count()), (2, 1));
}

#[test]
fn commands_are_replaced_instead_of_merged() {
    let command_keys = |word: &str| {
        format!(
            "command: [run, {word}], entrypoint: [{word}], healthcheck: {{test: [CMD, {word}], retries: 3}}"
        )
    };
    let text = format!(
        "services:\n  base: {{image: a, {}, logging: {{driver: x, options: {{a: b}}}}}}\n  web: {{extends: base, {}, \
         logging: {{driver: y}}}}\n",
        command_keys("old"),
        command_keys("new")
    );
    let root = load_texts(&[&text], &[]).unwrap().root;
    let web = emit(root.map().unwrap().get("services").unwrap().map().unwrap().get("web").unwrap());
    assert!(!web.contains("old") && web.matches("new").count() == 3, "{web}");
    assert!(!web.contains("a: b") && web.contains("retries: 3"), "{web}");
}

/// An empty `command:` selects the image's default, even if an earlier file sets a command.
#[test]
fn empty_command_clears_the_earlier_one() {
    let base = "services:\n  web: {image: a, command: sleep 1, entrypoint: [x], labels: {A: 1}, user: me}\n";
    let overlay =
        "services:\n  web:\n    command:\n    entrypoint:\n    labels: {A: }\n    user:\n";
    let text = render(&[base, overlay], &[]);
    assert!(!text.contains("sleep") && !text.contains("- x") && !text.contains("A: 1"), "{text}");
    assert!(text.contains("user: me"), "{text}");
}

#[test]
fn merged_lists_have_no_duplicates() {
    let base = "services:
  web: {image: a, env_file: [a.env, b.env], cap_add: [X], ports: ['80:80'], devices: ['/dev/a:/dev/x'], tmpfs: [/run]}
networks: {default: {ipam: {config: [{subnet: 10.1.0.0/16}]}}}
";
    let overlay = "services:
  web: {env_file: a.env, cap_add: [X, Y], ports: ['0.0.0.0:80:80/tcp'], devices: ['/dev/b:/dev/x'], tmpfs: '/run:size=1m'}
networks: {default: {ipam: {config: [{subnet: 10.2.0.0/16}]}}}
";
    let text = render(&[base, overlay], &[]);
    let count = |needle: &str| text.matches(needle).count();
    assert_eq!(
        (count("a.env"), count("- X"), count("published"), count("/dev/x"), count("/run")),
        (1, 1, 1, 1, 1)
    );
    assert!(text.find("a.env") < text.find("b.env") && !text.contains("10.1"), "{text}");
}

#[test]
fn services_can_extend_included_services() {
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
    let root = load_texts(&[text], &files).unwrap().root;
    let text = emit(&root);
    // The first of two included files takes precedence.
    assert!(text.matches("image: first").count() == 2 && !text.contains("second"), "{text}");
    assert_eq!(text.matches("init: true").count(), 2, "{text}");
    assert!(
        text.find("base:") < text.find("more:") && text.find("more:") < text.find("web:"),
        "{text}"
    );
    // Paths are relative to each included file, and an included `name` does not become the stack's name.
    for needle in ["context: ./one", "x: ./x", "docker-image://y", "- ./two/l"] {
        assert!(text.contains(needle), "{needle}: {text}");
    }
    assert!(root.map().unwrap().get("name").is_none());
}

/// Docker Compose must interpret the emitted file in the same way as the cluster.
#[test]
fn interpolated_values_are_emitted_as_strings() {
    let text = "services:
  web:
    environment:
      A: ${A:-000123}
      B: ${B:-False}
      C: False
      1: a
";
    let text = render(&[text], &[]);
    for needle in ["A: \"000123\"", "B: \"False\"", "C: False", "\"1\": a"] {
        assert!(text.contains(needle), "{needle}: {text}");
    }
}

#[test]
fn unset_variable_is_reported_once() {
    let loaded = load_texts(&["services:\n  a: {image: 'x:$V', user: $V}\n"], &[]).unwrap();
    let location = SourceLocation { file: "1.yaml".into(), line: 2 };
    assert_eq!(
        loaded.unset_variables,
        [UnsetVariable {
            name: "V".into(),
            location,
            escape_hint: UnsetVariable::COMPOSE_FILE_HINT
        }]
    );
}

#[test]
fn malformed_compose_files_get_specific_errors() {
    let error_of = |text: &str| load_texts(&[text], &[]).unwrap_err().to_string();
    assert!(error_of("").contains("1.yaml:1: is empty"));
    assert!(error_of("hello").contains("no Compose file"));
    assert!(error_of("services: web").contains("needs a block"));
    assert!(error_of("services:\n  - web:\n      image: a\n").contains("without a `-`"));
    let environment = "services:\n  web:\n    environment:\n      - A: secret\n";
    assert!(error_of(environment).ends_with("1.yaml:4: write `- A=…`, or `A: …` without the `-`"));
    assert!(error_of("services:\n  web: nginx\n").contains("1.yaml:2: services.web"));
    assert!(error_of("services:\n  web:\n  image: nginx\n").contains("indent `image` below `web`"));
    assert!(
        error_of("services:\n  web:\n    volumes:\n      -./a:/b\n").contains("a blank behind")
    );
    for path in ["C:\\data:/data", "C:/Users/me/data:/data", "c:/x:/data:ro"] {
        assert!(
            error_of(&format!("services:\n  web:\n    volumes: ['{path}']\n")).contains("Windows")
        );
    }
}

#[test]
fn reset_discards_earlier_values() {
    let base = "services:\n  db: {image: a, volumes: ['old:/old']}\n";
    let reset = "services:\n  db: {volumes: !reset []}\n";
    let after_reset = "services:\n  db: {volumes: ['data:/data']}\n";
    let output = render(&[base, reset, after_reset], &[]);
    assert!(output.contains("/data") && !output.contains("/old"), "{output}");
    let with_include = "include: [base.yaml]\nservices:\n  db: {volumes: !reset []}\n---\nservices:\n  db: {volumes: ['data:/data']}\n";
    let output = render(&[with_include], &[("base.yaml", base)]);
    assert!(output.contains("/data") && !output.contains("/old"), "{output}");
}

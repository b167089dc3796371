//! What programs get for the values in a file, and in the files that it names.

use std::fs;
use std::path::Path;

use cluster_pb::types::v1 as pb;

use super::{container, redeploy, said, stack, stack_in};

#[test]
fn files_of_variables_use_those_of_the_service() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("app.env"), "URL=postgres://${DB}/x\nKEY=a$bc\n").unwrap();
    let text = "services:\n  web: {image: a, env_file: app.env, environment: {DB: db}}\n";
    let stack = stack_in(folder.path(), text, &[]).unwrap();
    let env = container(stack.services[0].spec.clone()).env;
    assert_eq!(env, ["URL=postgres://db/x", "KEY=a", "DB=db"]);
    assert_eq!(stack.notices[0].at, "app.env:2");
    assert!(stack.notices[0].effect.contains("variable bc is not set"));
}

/// `types.FileMode` of compose-go: a text is octal, and a number what YAML takes it for.
#[test]
fn rights_in_quotes_are_octal() {
    let mode = |mode: &str| {
        let text = format!(
            "services:\n  web:\n    image: a\n    secrets:\n      - source: s\n        mode: {mode}\nsecrets: {{s: \
             {{external: true}}}}\n"
        );
        stack(&text).map(|mut stack| {
            container(stack.services.remove(0).spec).options.unwrap().files[0].mode.unwrap()
        })
    };
    for (written, wanted) in [
        ("0440", 0o440),
        ("\"440\"", 0o440),
        ("'0400'", 0o400),
        ("0o440", 0o440),
        ("288", 0o440),
        ("${NONE:-555}", 0o555),
    ] {
        assert_eq!(mode(written).unwrap(), wanted, "{written}");
    }
    assert!(mode("'999'").unwrap_err().to_string().contains("0440"));
}

#[test]
fn numbers_and_switches_arrive_as_with_compose() {
    let text = "services:
  web:
    image: a
    environment: {DEBUG: True, N: 0123, V: 1.10, S: '1.10', Y: yes, D: 2020-01-01}
    labels: {on: True}
";
    let stack = stack(text).unwrap();
    let container = container(stack.services[0].spec.clone());
    assert_eq!(container.env, ["DEBUG=true", "N=83", "V=1.1", "S=1.10", "Y=yes", "D=2020-01-01"]);
    assert_eq!(container.labels["on"], "true");
    // Who wrote a number may have meant its text, and some programs look for `True`.
    let told: Vec<&str> = stack.notices.iter().map(|notice| notice.effect.as_str()).collect();
    assert!(told.len() == 3 && told[0].starts_with("`True` is read as true,"), "{told:?}");
    assert!(told[1].starts_with("`0123` is read as the number 83"), "{told:?}");
}

#[test]
fn unquoted_value_is_kept_if_the_deployed_service_has_its_text() {
    let deployed = "services:\n  db: {image: a, environment: [PASSWORD=0123, VERSION=1.1]}\n";
    let spec = stack(deployed).unwrap().services.remove(0).spec;
    let services = [pb::Service { spec: Some(spec), ..Default::default() }];
    let text = "services:
  db: {image: a, environment: {PASSWORD: 0123, VERSION: 1.10}}
  new: {image: a, environment: {PASSWORD: 0123}}
";
    let stack = redeploy(Path::new("/nonexistent"), text, &services);
    let env = |key: &str| {
        let member = stack.services.iter().find(|member| member.key == key).unwrap();
        container(member.spec.clone()).env
    };
    assert_eq!(env("db"), ["PASSWORD=0123", "VERSION=1.1"]);
    assert_eq!(env("new"), ["PASSWORD=83"]);
}

#[test]
fn a_variable_without_a_value_is_not_set_by_a_file_either() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("app.env"), "DEBUG=1\nTOKEN=old\nKEPT=1\n").unwrap();
    let text = "services:\n  web: {image: a, env_file: app.env, environment: [DEBUG, TOKEN]}\n";
    let stack = stack_in(folder.path(), text, &[]).unwrap();
    assert_eq!(container(stack.services[0].spec.clone()).env, ["TOKEN=t0", "KEPT=1"]);
    assert_eq!(stack.notices[0].at, "compose.yaml:2: services.web.environment.DEBUG");
}

#[test]
fn files_of_labels_are_read_and_labels_have_the_last_word() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("a.labels"), "a=1\nb='$x'\nc=${a}2\n").unwrap();
    let text = "services:\n  web: {image: a, labels: {a: mine}, label_file: ./a.labels}\n";
    let stack = stack_in(folder.path(), text, &[]).unwrap();
    let labels = container(stack.services[0].spec.clone()).labels;
    assert_eq!(
        (labels["a"].as_str(), labels["b"].as_str(), labels["c"].as_str()),
        ("mine", "$x", "12")
    );
    let gone = text.replace("a.labels", "b.labels");
    assert!(stack_in(folder.path(), &gone, &[]).unwrap_err().to_string().contains("no file"));
}

/// `secretGetter` of swarmkit: `{{secret "x"}}` is the one whose file is called so.
#[test]
fn templates_name_files_as_the_service_finds_them() {
    let text = "services:
  web:
    image: a
    configs: [app]
    secrets: [password, {source: other, target: key}, {source: shop_own, target: /x}]
configs:
  app: {template_driver: golang, content: '{{secret \"password\"}} {{secret \"key\"}} {{ secret \"own\" }} {{env \"NO\"}}.'}
secrets:
  password: {environment: TOKEN}
  other: {content: '{{.Task.Slot}}', template_driver: golang}
  shop_own: {external: true, name: own}
";
    let stack = stack(text).unwrap();
    let file = |name: &str| stack.files.iter().find(|file| file.name == name).unwrap();
    let content = String::from_utf8(file("shop_app").content.clone()).unwrap();
    assert_eq!(
        content,
        "{{secret \"shop_password\"}} {{secret \"shop_other\"}} {{ secret \"own\" }} ."
    );
    assert!(file("shop_other").template && !file("shop_password").template);
    for (part, wanted) in [
        ("\"key\"", "secret `none`, which service web does not have"),
        (".Task.Slot", "placeholder"),
    ] {
        let wrong = text.replace(part, if part.starts_with('.') { "if" } else { "\"none\"" });
        let said = said(&wrong);
        assert!(said.starts_with("compose.yaml:") && said.contains(wanted), "{said}");
    }
}

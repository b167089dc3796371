use serde_json::json;

use super::Template;

fn render(template: &str) -> Result<String, String> {
    let data = json!({
        "Name": "web",
        "Replicas": 2,
        "Paused": false,
        "Ports": [{ "PublishedPort": 80 }, { "PublishedPort": 443 }],
        "Env": ["A=1", "B=2"],
        "Labels": { "zone": "a", "com.example/x": "y" },
        "Nothing": null,
    });
    Template::parse(template)?.render(&data)
}

#[test]
fn templates_render_as_in_go() {
    for (template, expected) in [
        ("plain", "plain"),
        ("{{.Name}}: {{ .Replicas }}", "web: 2"),
        ("{{json .Name}} {{json .Env}}", r#""web" ["A=1","B=2"]"#),
        ("{{.Env}} {{.Labels}}", "[A=1 B=2] map[com.example/x:y zone:a]"),
        (r#"{{join .Env ", "}}"#, "A=1, B=2"),
        (r#"{{.Env | join ","}}"#, "A=1,B=2"),
        ("{{.Name | upper}}{{title .Name}}{{len .Env}}", "WEBWeb2"),
        ("{{range .Ports}}{{.PublishedPort}} {{end}}", "80 443 "),
        ("{{range .Nothing}}x{{else}}none{{end}}", "none"),
        ("{{if .Paused}}paused{{else}}{{if .Name}}runs{{end}}{{end}}", "runs"),
        (r#"{{if eq .Name "web"}}yes{{end}}"#, "yes"),
        (r#"{{index .Labels "com.example/x"}} {{index .Env 1}}"#, "y B=2"),
        ("{{.Labels.zone}} {{.Labels.none}}", "a <no value>"),
        ("a  {{- .Name -}}  b", "awebb"),
    ] {
        assert_eq!(render(template), Ok(expected.to_owned()), "{template}");
    }
}

#[test]
fn invalid_templates_report_the_error() {
    for (template, expected) in [
        ("{{.Name", "without `}}`"),
        ("{{if .Name}}x", "without `end`"),
        ("{{end}}", "without `if`"),
        ("{{Name}}", ".Name"),
        ("{{printf .Name}}", "join, json"),
        ("{{}}", "empty"),
        ("{{.Nmae}}", "there are .Env, .Labels, .Name"),
        ("{{json}}", "takes 1"),
    ] {
        let error = render(template).unwrap_err();
        assert!(error.contains(expected), "{template}: {error}");
    }
}

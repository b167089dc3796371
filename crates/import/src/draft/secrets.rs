//! The secrets and configs of a service. The file only names them; their bytes never get there.

use cluster_compose::Node;

use super::{Remark, Writer};
use crate::fields::Fields;
use crate::tree::{Block, block};
use crate::{Object, Weight};

const MODE_DEFAULT: i64 = 0o444;

pub fn write(writer: &mut Writer<'_>, container: &mut Fields, service: &mut Block) {
    for (section, word) in [("secrets", "Secret"), ("configs", "Config")] {
        let uses = container.each(&format!("{word}s"), |using| {
            // Without a file it is for Windows' credentials, and is reported.
            using.peek("File").as_object()?;
            let (id, name) = (using.text(&format!("{word}ID")), using.text(&format!("{word}Name")));
            let key = writer.declared(section, &name, writer.short(&name), |writer, key| {
                declare(writer, section, key, id, &name)
            });
            using.skip_default("File.UID", "0");
            using.skip_default("File.GID", "0");
            let mode = using.number("File.Mode").filter(|mode| *mode != MODE_DEFAULT);
            let mut written = block();
            written.text("source", key).text("target", using.text("File.Name"));
            written.text("uid", using.text("File.UID")).text("gid", using.text("File.GID"));
            Some(written.number("mode", mode.map(|mode| format!("0{mode:o}"))).done())
        });
        service.list(section, uses);
    }
}

fn declare(writer: &mut Writer<'_>, section: &str, key: &str, id: String, name: &str) -> Node {
    let (known, own) = match section {
        "secrets" => (&writer.docker.secrets, &mut writer.application.secrets),
        _ => (&writer.docker.configs, &mut writer.application.configs),
    };
    let json = known.iter().find(|one| one["ID"] == *id).cloned().unwrap_or_default();
    let mut remark =
        |text| writer.remarks.push(Remark::new(Weight::Difference, &[section, key], text));
    if let Some(plugin) = json["Spec"]["Driver"]["Name"].as_str() {
        remark(format!(
            "comes from the plugin {plugin}; the cluster stores one value, and never asks again"
        ));
    }
    if section == "secrets" && json["Spec"]["Templating"].is_object() {
        remark(
            "is a template, which Docker gives out only filled in; all tasks here get one text"
                .to_owned(),
        );
    }
    own.push(Object { id, name: name.to_owned(), is_external: true, json });
    block().text("name", name).flag("external", true).done()
}

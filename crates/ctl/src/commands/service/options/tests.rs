use super::*;

/// The test reads the field names of `ContainerOptions` from its `Debug` output, which lists all of them.
#[test]
fn every_container_option_has_a_table_row() {
    // `docker_socket` has no row because its flag, `--docker-api`, also sets a service label, which a row cannot do.
    const WITHOUT_FLAG: [&str; 3] = ["docker_socket", "image_digest", "volume_mounts"];
    let text = format!("{:#?}", ContainerOptions::default());
    let lines = text.lines().filter_map(|line| line.strip_prefix("    ")?.split_once(':'));
    let fields: Vec<&str> =
        lines.map(|(field, _)| field).filter(|field| !field.starts_with(' ')).collect();
    assert!(fields.contains(&"init"), "{text}");
    for field in fields.into_iter().filter(|field| !WITHOUT_FLAG.contains(field)) {
        // Errors name fields as the protocol does, and without their unit.
        let field = field.trim_end_matches("_bytes").trim_end_matches("_ms");
        let field = if field == "user_namespace" { "userns" } else { field };
        let has_row =
            CONTAINER_OPTIONS.iter().any(|row| row.field.split('.').next() == Some(field));
        assert!(has_row, "add `{field}` to the table of container options");
    }
}

fn apply_flags<const UPDATE: bool>(
    container: &mut pb::ContainerSpec,
    line: &str,
) -> Result<(), Error> {
    let command =
        <OptionFlags<UPDATE> as clap::Args>::augment_args(Command::new("x").no_binary_name(true));
    OptionFlags::<UPDATE>(command.try_get_matches_from(line.split_whitespace()).unwrap())
        .apply(container)
}

fn describe_options(container: &pb::ContainerSpec) -> String {
    let options = *container.options.clone().unwrap_or_default();
    describe(&cluster_wire::spec::container_options_from_pb(options).unwrap()).join(" ")
}

#[test]
fn options_are_set_described_and_removed() {
    let all_options = "cap-add=NET_ADMIN cap-drop=CHOWN ulimit=nofile=1:2 sysctl=net.a=1 device=/dev/fuse dns=10.0.0.1 \
               dns-search=a.test dns-option=ndots:1 endpoint-mode=dnsrr host=db:10.0.0.2 group=audio limit-pids=7 \
               oom-score-adj=-5 shm-size=1GiB tmpfs=/run security-opt=no-new-privileges log-opt=max-size=1MiB \
               log-opt=max-file=2 init tty privileged";
    let flags: String = all_options.split(' ').map(|flag| format!("--{flag} ")).collect();
    let mut container = pb::ContainerSpec::default();
    apply_flags::<false>(&mut container, &flags).unwrap();
    assert_eq!(describe_options(&container), all_options);
    apply_flags::<true>(&mut container, "").unwrap();
    assert_eq!(describe_options(&container), all_options, "options without a flag are unchanged");

    let update_flags = "--cap-drop NET_ADMIN --cap-add CHOWN --ulimit-rm nofile --sysctl-rm net.a --device-rm /dev/fuse \
                --dns-rm 10.0.0.1 --dns-search-rm a.test --dns-option-rm ndots:1 --endpoint-mode VIP --host-rm db \
                --group-rm audio --oom-score-adj 0 --tmpfs-rm /run --security-opt-rm no-new-privileges --init=false \
                --tty=no --privileged=0 --dns-add 10.0.0.3 --ulimit-add core=1:1 --ulimit-add core=0:0";
    apply_flags::<true>(&mut container, update_flags).unwrap();
    let remaining = "ulimit=core=0:0 dns=10.0.0.3 limit-pids=7 shm-size=1GiB log-opt=max-size=1MiB log-opt=max-file=2";
    assert_eq!(describe_options(&container), remaining);
    let error = apply_flags::<true>(&mut container, "--sysctl-rm net.a").unwrap_err();
    assert_eq!(error.message, "--sysctl-rm: the service has no `net.a`");
}

#[test]
fn same_named_secret_config_and_variable_are_distinct() {
    let mut container = pb::ContainerSpec::default();
    apply_flags::<false>(&mut container, "--secret a --env-secret A=a --config a").unwrap();
    for (flag, remaining) in [("--secret-rm a", 2), ("--config-rm a", 1), ("--env-secret-rm A", 0)]
    {
        apply_flags::<true>(&mut container, flag).unwrap();
        assert_eq!(container.options.as_ref().unwrap().files.len(), remaining, "{flag}");
        assert!(apply_flags::<true>(&mut container, flag).is_err(), "{flag}");
    }
}

#[test]
fn joining_a_network_keeps_the_default_network() {
    #[derive(clap::Parser)]
    struct TestCli {
        #[command(flatten)]
        options: UpdateFlags,
    }
    let apply = |before: &[&str], args: &[&str]| {
        let cli = <TestCli as clap::Parser>::try_parse_from([&["x"], args].concat()).unwrap();
        let mut container = pb::ContainerSpec::default();
        let networks = before
            .iter()
            .map(|name| pb::NetworkAttachment { network: (*name).to_owned(), aliases: Vec::new() });
        container.options.get_or_insert_default().networks = networks.collect();
        let result = cli.options.apply(&mut container);
        let after = container.options.unwrap_or_default().networks;
        result.map(|()| after.into_iter().map(|entry| entry.network).collect::<Vec<_>>())
    };
    assert_eq!(apply(&[], &["--network-add", "back"]).unwrap(), ["default", "back"]);
    assert_eq!(apply(&["default", "back"], &["--network-rm", "default"]).unwrap(), ["back"]);
    assert!(apply(&["default", "back"], &["--network-rm", "back"]).unwrap().is_empty());
    assert_eq!(apply(&["back"], &["--network-add", "host"]).unwrap(), ["host"]);
    assert_eq!(apply(&["host"], &["--network-add", "back"]).unwrap(), ["back"]);
    assert!(apply(&["back"], &["--network-rm", "back"]).is_err());
    assert!(apply(&[], &["--network-rm", "back"]).is_err());
}

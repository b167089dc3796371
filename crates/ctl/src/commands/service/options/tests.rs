use super::*;

/// The fields are taken from the `Debug` text, which has all of them.
#[test]
fn every_option_of_the_model_has_a_row() {
    // `--docker-api` also sets a label of the service, which no row can.
    const WITHOUT_FLAG: [&str; 3] = ["docker_socket", "image_digest", "volume_mounts"];
    let text = format!("{:#?}", ContainerOptions::default());
    let lines = text.lines().filter_map(|line| line.strip_prefix("    ")?.split_once(':'));
    let fields: Vec<&str> =
        lines.map(|(field, _)| field).filter(|field| !field.starts_with(' ')).collect();
    assert!(fields.contains(&"init"), "{text}");
    for field in fields.into_iter().filter(|field| !WITHOUT_FLAG.contains(field)) {
        // Errors name fields without their unit.
        let field = field.trim_end_matches("_bytes").trim_end_matches("_ms");
        let has_row = TABLE.iter().any(|row| row.field.split('.').next() == Some(field));
        assert!(has_row, "add `{field}` to the table of container options");
    }
}

fn applied<const UPDATE: bool>(container: &mut pb::ContainerSpec, line: &str) -> Result<(), Error> {
    let command =
        <OptionFlags<UPDATE> as clap::Args>::augment_args(Command::new("x").no_binary_name(true));
    OptionFlags::<UPDATE>(command.try_get_matches_from(line.split_whitespace()).unwrap())
        .apply(container)
}

fn described(container: &pb::ContainerSpec) -> String {
    let options = *container.options.clone().unwrap_or_default();
    describe(&cluster_wire::spec::container_options_from_pb(options).unwrap()).join(" ")
}

#[test]
fn options_are_set_described_and_taken_back() {
    let set = "cap-add=NET_ADMIN cap-drop=CHOWN ulimit=nofile=1:2 sysctl=net.a=1 device=/dev/fuse dns=10.0.0.1 \
               dns-search=a.test dns-option=ndots:1 endpoint-mode=dnsrr host=db:10.0.0.2 group=audio limit-pids=7 \
               oom-score-adj=-5 shm-size=1GiB tmpfs=/run security-opt=no-new-privileges log-opt=max-size=1MiB \
               log-opt=max-file=2 init tty privileged";
    let flags: String = set.split(' ').map(|flag| format!("--{flag} ")).collect();
    let mut container = pb::ContainerSpec::default();
    applied::<false>(&mut container, &flags).unwrap();
    assert_eq!(described(&container), set);
    applied::<true>(&mut container, "").unwrap();
    assert_eq!(described(&container), set, "what is not given stays");

    let back = "--cap-drop NET_ADMIN --cap-add CHOWN --ulimit-rm nofile --sysctl-rm net.a --device-rm /dev/fuse \
                --dns-rm 10.0.0.1 --dns-search-rm a.test --dns-option-rm ndots:1 --endpoint-mode VIP --host-rm db \
                --group-rm audio --oom-score-adj 0 --tmpfs-rm /run --security-opt-rm no-new-privileges --init=false \
                --tty=no --privileged=0 --dns-add 10.0.0.3 --ulimit-add core=1:1 --ulimit-add core=0:0";
    applied::<true>(&mut container, back).unwrap();
    let left = "ulimit=core=0:0 dns=10.0.0.3 limit-pids=7 shm-size=1GiB log-opt=max-size=1MiB log-opt=max-file=2";
    assert_eq!(described(&container), left);
    let error = applied::<true>(&mut container, "--sysctl-rm net.a").unwrap_err();
    assert_eq!(error.message, "--sysctl-rm: the service has no `net.a`");
}

#[test]
fn secrets_configs_and_variables_of_one_name_are_distinct() {
    let mut container = pb::ContainerSpec::default();
    applied::<false>(&mut container, "--secret a --env-secret A=a --config a").unwrap();
    for (flag, left) in [("--secret-rm a", 2), ("--config-rm a", 1), ("--env-secret-rm A", 0)] {
        applied::<true>(&mut container, flag).unwrap();
        assert_eq!(container.options.as_ref().unwrap().files.len(), left, "{flag}");
        assert!(applied::<true>(&mut container, flag).is_err(), "{flag}");
    }
}

#[test]
fn a_service_stays_in_the_default_network_when_it_joins_another() {
    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        options: UpdateFlags,
    }
    let apply = |before: &[&str], words: &[&str]| {
        let line = <Line as clap::Parser>::try_parse_from([&["x"], words].concat()).unwrap();
        let mut container = pb::ContainerSpec::default();
        let networks = before
            .iter()
            .map(|name| pb::NetworkAttachment { network: (*name).to_owned(), aliases: Vec::new() });
        container.options.get_or_insert_default().networks = networks.collect();
        let applied = line.options.apply(&mut container);
        let after = container.options.unwrap_or_default().networks;
        applied.map(|()| after.into_iter().map(|one| one.network).collect::<Vec<_>>())
    };
    assert_eq!(apply(&[], &["--network-add", "back"]).unwrap(), ["default", "back"]);
    assert_eq!(apply(&["default", "back"], &["--network-rm", "default"]).unwrap(), ["back"]);
    assert!(apply(&["default", "back"], &["--network-rm", "back"]).unwrap().is_empty());
    assert_eq!(apply(&["back"], &["--network-add", "host"]).unwrap(), ["host"]);
    assert_eq!(apply(&["host"], &["--network-add", "back"]).unwrap(), ["back"]);
    assert!(apply(&["back"], &["--network-rm", "back"]).is_err());
    assert!(apply(&[], &["--network-rm", "back"]).is_err());
}

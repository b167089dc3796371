//! Parses `--publish`. The short form is `[PUBLISHED:]TARGET[/PROTOCOL]`, where each port may be a range. In the long
//! form, `source` selects the source address that tasks see, and `visitor` means the client's own address:
//!
//! `published=…,target=…[,protocol=tcp|udp][,mode=ingress|host][,source=visitor|node|proxy-v1|proxy-v2]`

use cluster_pb::types::v1::PortSpec;
use cluster_pb::types::v1::port_spec::{Protocol, Source};

use super::{excerpt, parse_digits};

/// A single published port, or all ports of a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublishedPorts(pub Vec<PortSpec>);

/// The first and last port of an inclusive range. They are equal for a single port.
type PortRange = (u32, u32);

pub fn publish(text: &str) -> Result<PublishedPorts, String> {
    if text.contains('=') { parse_long_form(text) } else { parse_short_form(text) }
}

fn parse_short_form(text: &str) -> Result<PublishedPorts, String> {
    if text.contains(',') {
        return Err(format!(
            "`{}` names several ports; repeat the flag for each, such as -p 80:80 -p 443:443",
            excerpt(text)
        ));
    }
    let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let port = PortSpec { protocol: parse_protocol(protocol)?.into(), ..PortSpec::default() };
    let parts: Vec<&str> = ports.split(':').collect();
    match parts.as_slice() {
        [target] => expand_ranges(None, parse_range(target)?, port),
        [published, target] => {
            expand_ranges(Some(parse_range(published)?), parse_range(target)?, port)
        }
        _ => Err(format!(
            "`{}` names an address; ports are published on every worker: write PUBLISHED:TARGET",
            excerpt(text)
        )),
    }
}

fn parse_long_form(text: &str) -> Result<PublishedPorts, String> {
    let (mut published, mut target) = (None, None);
    let mut port = PortSpec::default();
    for pair in text.split(',') {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        match key.trim() {
            "published" => published = Some(parse_range(value)?),
            "target" => target = Some(parse_range(value)?),
            "protocol" => port.protocol = parse_protocol(value)?.into(),
            "source" => port.source = parse_source(value)?.into(),
            "mode" => {
                port.host = match value.trim().to_ascii_lowercase().as_str() {
                    "ingress" => false,
                    "host" => true,
                    _ => {
                        return Err(format!(
                            "mode `{}` is unknown; use mode=ingress (every worker) or mode=host \
                             (the task's own node)",
                            excerpt(value)
                        ));
                    }
                }
            }
            _ => {
                return Err(format!(
                    "`{}` is unknown; use published=, target=, protocol=tcp|udp, \
                     mode=ingress|host, source=visitor|node|proxy-v1|proxy-v2",
                    excerpt(key)
                ));
            }
        }
    }
    let target = target.ok_or_else(|| "target= is missing".to_owned())?;
    if port.host && published.is_none() {
        return Err(
            "mode=host needs published=, such as mode=host,published=8080,target=80".to_owned()
        );
    }
    expand_ranges(published, target, port)
}

/// Maps each published port to the target port at the same offset in its range.
fn expand_ranges(
    published: Option<PortRange>,
    target: PortRange,
    template: PortSpec,
) -> Result<PublishedPorts, String> {
    let span = |(first, last): PortRange| last - first;
    if let Some(published) = published
        && span(published) != span(target)
    {
        return Err(format!(
            "{} published ports cannot lead to {}; write as many on both sides, such as \
             8000-8010:8000-8010",
            span(published) + 1,
            span(target) + 1
        ));
    }
    let ports = (0..=span(target)).map(|offset| PortSpec {
        published: published.map_or(0, |(first, _)| first + offset),
        target: target.0 + offset,
        ..template
    });
    Ok(PublishedPorts(ports.collect()))
}

fn parse_range(text: &str) -> Result<PortRange, String> {
    let Some((first, last)) = text.split_once('-').filter(|(first, _)| !first.trim().is_empty())
    else {
        let port = port(text)?;
        return Ok((port, port));
    };
    let (first, last) = (port(first)?, port(last)?);
    if first > last {
        return Err(format!("`{}` ends before it begins; write {last}-{first}", excerpt(text)));
    }
    Ok((first, last))
}

pub fn port(text: &str) -> Result<u32, String> {
    match parse_digits::<u32>(text) {
        Some(0) => Err(
            "0 is not a port; use 1-65535, or leave the published port out and the managers choose"
                .to_owned(),
        ),
        Some(port @ 1..=65_535) => Ok(port),
        Some(port) => Err(format!("{port} is not a port; use 1-65535")),
        None => Err(format!("`{}` is not a port; use 1-65535", excerpt(text))),
    }
}

/// Parses a protocol. TCP, the default, is encoded as `Unspecified`, to match the form in which managers of every
/// release return it.
fn parse_protocol(protocol: &str) -> Result<Protocol, String> {
    match protocol.trim().to_ascii_lowercase().as_str() {
        "tcp" => Ok(Protocol::Unspecified),
        "udp" => Ok(Protocol::Udp),
        "sctp" => Err("sctp ports cannot be published yet; tcp and udp can".to_owned()),
        _ => Err(format!("protocol `{}` is unknown; use tcp or udp", excerpt(protocol))),
    }
}

fn parse_source(source: &str) -> Result<Source, String> {
    match source.trim().to_ascii_lowercase().as_str() {
        "visitor" => Ok(Source::Unspecified),
        "node" => Ok(Source::Node),
        "proxy-v1" => Ok(Source::ProxyV1),
        "proxy-v2" => Ok(Source::ProxyV2),
        _ => Err(format!(
            "source `{}` is unknown; use visitor, node, proxy-v1 or proxy-v2",
            excerpt(source)
        )),
    }
}

/// Formats a port in the short form, with the protocol only if it is not TCP.
pub fn format_port(port: &PortSpec) -> String {
    let protocol = if port.protocol() == Protocol::Udp { "/udp" } else { "" };
    match port.published {
        0 => format!("{}{protocol}", port.target),
        published => format!("{published}:{}{protocol}", port.target),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(published: u32, target: u32) -> PortSpec {
        PortSpec { published, target, ..PortSpec::default() }
    }

    #[test]
    fn short_and_long_forms_are_equivalent() {
        let single = |port| Ok(PublishedPorts(vec![port]));
        assert_eq!(publish("80"), single(spec(0, 80)));
        assert_eq!(publish("8080:80"), single(spec(8080, 80)));
        assert_eq!(publish("8080:80/tcp"), single(spec(8080, 80)));
        assert_eq!(
            publish("published=8080,target=80,protocol=tcp,mode=ingress,source=visitor"),
            single(spec(8080, 80))
        );
        assert_eq!(publish("target=80"), single(spec(0, 80)));
        let host_mode = PortSpec { host: true, ..spec(8080, 80) };
        assert_eq!(publish("mode=host,published=8080,target=80"), single(host_mode));
        let udp = PortSpec { protocol: Protocol::Udp.into(), ..spec(53, 5353) };
        assert_eq!(publish("53:5353/udp"), single(udp));
        assert_eq!(publish("published=53,target=5353,protocol=UDP"), single(udp));
        assert_eq!(format_port(&udp), "53:5353/udp");
        let node_source = PortSpec { source: Source::Node.into(), ..spec(80, 80) };
        assert_eq!(publish("published=80,target=80,source=node"), single(node_source));
    }

    #[test]
    fn ranges_map_port_by_port() {
        let ports = vec![spec(8000, 9000), spec(8001, 9001), spec(8002, 9002)];
        assert_eq!(publish("8000-8002:9000-9002"), Ok(PublishedPorts(ports.clone())));
        assert_eq!(publish("published=8000-8002,target=9000-9002"), Ok(PublishedPorts(ports)));
        assert_eq!(publish("80-81"), Ok(PublishedPorts(vec![spec(0, 80), spec(0, 81)])));
    }

    #[test]
    fn errors_suggest_valid_syntax() {
        let error_of = |text: &str| publish(text).unwrap_err();
        assert!(error_of("0:80").contains("1-65535"));
        assert!(error_of("70000:80").contains("70000 is not a port"));
        assert!(error_of("80:0").contains("0 is not a port"));
        assert!(error_of("-1").contains("not a port"));
        assert!(error_of("53:53/sctp").contains("tcp and udp"));
        assert!(error_of("127.0.0.1:80:80").contains("every worker"));
        assert!(error_of("8000-8010:80").contains("8000-8010:8000-8010"));
        assert!(error_of("8010-8000").contains("8000-8010"));
        assert!(error_of("published=80").contains("target"));
        assert!(error_of("target=80,mode=vip").contains("ingress"));
        assert!(error_of("target=80,mode=host").contains("published=8080"));
        assert!(error_of("target=80,host=x").contains("unknown"));
        assert!(error_of("target=80,source=me").contains("proxy-v1"));
        assert!(error_of("").contains("not a port"));
    }
}

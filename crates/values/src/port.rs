//! `--publish [PUBLISHED:]TARGET[/PROTOCOL]`, each a port or a range, or
//! `published=…,target=…[,protocol=tcp|udp][,mode=ingress|host][,source=visitor|node|proxy-v1|proxy-v2]`.

use cluster_pb::types::v1::PortSpec;
use cluster_pb::types::v1::port_spec::{Protocol, Source};

use super::{digits, shown};

/// One port, or those of a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Published(pub Vec<PortSpec>);

/// `first-last`, both included; the same for a single port.
type Range = (u32, u32);

pub fn publish(text: &str) -> Result<Published, String> {
    if text.contains('=') { long(text) } else { short(text) }
}

fn short(text: &str) -> Result<Published, String> {
    if text.contains(',') {
        return Err(format!(
            "`{}` names several ports; repeat the flag for each, such as -p 80:80 -p 443:443",
            shown(text)
        ));
    }
    let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let port = PortSpec { protocol: read_protocol(protocol)?.into(), ..PortSpec::default() };
    let parts: Vec<&str> = ports.split(':').collect();
    match parts.as_slice() {
        [target] => each(None, range(target)?, port),
        [published, target] => each(Some(range(published)?), range(target)?, port),
        _ => Err(format!(
            "`{}` names an address; ports are published on every worker: write PUBLISHED:TARGET",
            shown(text)
        )),
    }
}

fn long(text: &str) -> Result<Published, String> {
    let (mut published, mut target) = (None, None);
    let mut port = PortSpec::default();
    for pair in text.split(',') {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        match key.trim() {
            "published" => published = Some(range(value)?),
            "target" => target = Some(range(value)?),
            "protocol" => port.protocol = read_protocol(value)?.into(),
            "source" => port.source = read_source(value)?.into(),
            "mode" => {
                port.host = match value.trim().to_ascii_lowercase().as_str() {
                    "ingress" => false,
                    "host" => true,
                    _ => {
                        return Err(format!(
                            "mode `{}` is unknown; use mode=ingress (every worker) or mode=host \
                             (the task's own node)",
                            shown(value)
                        ));
                    }
                }
            }
            _ => {
                return Err(format!(
                    "`{}` is unknown; use published=, target=, protocol=tcp|udp, \
                     mode=ingress|host, source=visitor|node|proxy-v1|proxy-v2",
                    shown(key)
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
    each(published, target, port)
}

/// The first published port leads to the first target, and so on.
fn each(published: Option<Range>, target: Range, port: PortSpec) -> Result<Published, String> {
    let count = |(first, last): Range| last - first;
    if let Some(published) = published
        && count(published) != count(target)
    {
        return Err(format!(
            "{} published ports cannot lead to {}; write as many on both sides, such as \
             8000-8010:8000-8010",
            count(published) + 1,
            count(target) + 1
        ));
    }
    let ports = (0..=count(target)).map(|place| PortSpec {
        published: published.map_or(0, |(first, _)| first + place),
        target: target.0 + place,
        ..port
    });
    Ok(Published(ports.collect()))
}

fn range(text: &str) -> Result<Range, String> {
    let Some((first, last)) = text.split_once('-').filter(|(first, _)| !first.trim().is_empty())
    else {
        let port = port(text)?;
        return Ok((port, port));
    };
    let (first, last) = (port(first)?, port(last)?);
    if first > last {
        return Err(format!("`{}` ends before it begins; write {last}-{first}", shown(text)));
    }
    Ok((first, last))
}

pub fn port(text: &str) -> Result<u32, String> {
    match digits::<u32>(text) {
        Some(0) => Err(
            "0 is not a port; use 1-65535, or leave the published port out and the managers choose"
                .to_owned(),
        ),
        Some(port @ 1..=65_535) => Ok(port),
        Some(port) => Err(format!("{port} is not a port; use 1-65535")),
        None => Err(format!("`{}` is not a port; use 1-65535", shown(text))),
    }
}

/// The default is left unspecified, as managers of every release return it.
fn read_protocol(protocol: &str) -> Result<Protocol, String> {
    match protocol.trim().to_ascii_lowercase().as_str() {
        "tcp" => Ok(Protocol::Unspecified),
        "udp" => Ok(Protocol::Udp),
        "sctp" => Err("sctp ports cannot be published yet; tcp and udp can".to_owned()),
        _ => Err(format!("protocol `{}` is unknown; use tcp or udp", shown(protocol))),
    }
}

fn read_source(source: &str) -> Result<Source, String> {
    match source.trim().to_ascii_lowercase().as_str() {
        "visitor" => Ok(Source::Unspecified),
        "node" => Ok(Source::Node),
        "proxy-v1" => Ok(Source::ProxyV1),
        "proxy-v2" => Ok(Source::ProxyV2),
        _ => Err(format!(
            "source `{}` is unknown; use visitor, node, proxy-v1 or proxy-v2",
            shown(source)
        )),
    }
}

/// As people write them, with the protocol if it is not tcp.
pub fn written(port: &PortSpec) -> String {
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
    fn both_forms_say_the_same() {
        let one = |port| Ok(Published(vec![port]));
        assert_eq!(publish("80"), one(spec(0, 80)));
        assert_eq!(publish("8080:80"), one(spec(8080, 80)));
        assert_eq!(publish("8080:80/tcp"), one(spec(8080, 80)));
        assert_eq!(
            publish("published=8080,target=80,protocol=tcp,mode=ingress,source=visitor"),
            one(spec(8080, 80))
        );
        assert_eq!(publish("target=80"), one(spec(0, 80)));
        let host = PortSpec { host: true, ..spec(8080, 80) };
        assert_eq!(publish("mode=host,published=8080,target=80"), one(host));
        let udp = PortSpec { protocol: Protocol::Udp.into(), ..spec(53, 5353) };
        assert_eq!(publish("53:5353/udp"), one(udp));
        assert_eq!(publish("published=53,target=5353,protocol=UDP"), one(udp));
        assert_eq!(written(&udp), "53:5353/udp");
        let node = PortSpec { source: Source::Node.into(), ..spec(80, 80) };
        assert_eq!(publish("published=80,target=80,source=node"), one(node));
    }

    #[test]
    fn ranges_lead_port_by_port() {
        let ports = vec![spec(8000, 9000), spec(8001, 9001), spec(8002, 9002)];
        assert_eq!(publish("8000-8002:9000-9002"), Ok(Published(ports.clone())));
        assert_eq!(publish("published=8000-8002,target=9000-9002"), Ok(Published(ports)));
        assert_eq!(publish("80-81"), Ok(Published(vec![spec(0, 80), spec(0, 81)])));
    }

    #[test]
    fn refusals_say_what_to_write() {
        let said = |text: &str| publish(text).unwrap_err();
        assert!(said("0:80").contains("1-65535"));
        assert!(said("70000:80").contains("70000 is not a port"));
        assert!(said("80:0").contains("0 is not a port"));
        assert!(said("-1").contains("not a port"));
        assert!(said("53:53/sctp").contains("tcp and udp"));
        assert!(said("127.0.0.1:80:80").contains("every worker"));
        assert!(said("8000-8010:80").contains("8000-8010:8000-8010"));
        assert!(said("8010-8000").contains("8000-8010"));
        assert!(said("published=80").contains("target"));
        assert!(said("target=80,mode=vip").contains("ingress"));
        assert!(said("target=80,mode=host").contains("published=8080"));
        assert!(said("target=80,host=x").contains("unknown"));
        assert!(said("target=80,source=me").contains("proxy-v1"));
        assert!(said("").contains("not a port"));
    }
}

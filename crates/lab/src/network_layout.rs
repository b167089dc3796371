//! Assigns network interfaces and addresses to the simulated hosts.
//!
//! Real hosts vary widely here: some are IPv6-only, some have a second address besides the advertised one, and some
//! have one interface in a private network and another in a public network. All addresses of a lab host end in its
//! *host number*, such as 21 in 10.77.0.21, so that users can recognise a host by any of its addresses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};

/// The simulated public networks use documentation ranges, which are not assigned on the internet.
const PUBLIC_IPV4: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 0);
const PUBLIC_IPV6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0);

/// The address families of a lab's hosts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum IpFamily {
    #[default]
    Ipv4,
    Ipv6,
    /// Dual stack. The cluster uses IPv4.
    Dual,
}

/// The network configuration of a lab's hosts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NetworkLayout {
    pub family: IpFamily,
    /// Whether the cluster address is a secondary address, like a floating IP. The interface then has another address,
    /// which the kernel uses as the default source.
    pub uses_secondary_address: bool,
    /// Whether hosts have a second interface in a public network.
    pub has_public_network: bool,
}

/// An address of a network interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InterfaceAddress {
    pub ip: IpAddr,
    pub prefix: u8,
    /// Marks an IPv6 address as deprecated, so that the kernel does not select it as the source by default. With IPv4,
    /// the order of the addresses decides instead.
    #[serde(default)]
    #[serde(rename = "passive")]
    pub is_deprecated: bool,
}

/// The addresses of a host, grouped by interface. The first interface is in the cluster network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NetworkInterfaces(pub Vec<Vec<InterfaceAddress>>);

impl NetworkInterfaces {
    /// Returns one interface with one address. This is the default for saved states that list no interfaces.
    pub fn single(ip: IpAddr) -> Self {
        let prefix = if ip.is_ipv4() { 24 } else { 64 };
        Self(vec![vec![InterfaceAddress { ip, prefix, is_deprecated: false }]])
    }

    /// Returns the address in the public network, if there is one.
    pub fn public_address(&self) -> Option<IpAddr> {
        self.0.get(1)?.first().map(|address| address.ip)
    }

    /// Replaces the host number of all addresses in the cluster network.
    pub fn with_host_number(mut self, number: u8) -> Self {
        let addresses = self.0.first_mut().into_iter().flatten();
        addresses.for_each(|address| address.ip = replace_host_number(address.ip, number));
        self
    }
}

/// Returns the address with host number `number` in the same network as `ip`.
pub(crate) fn replace_host_number(ip: IpAddr, number: u8) -> IpAddr {
    match ip {
        IpAddr::V4(ip) => ipv4_host(ip, number).into(),
        IpAddr::V6(ip) => {
            let mut groups = ip.segments();
            groups[7] = decimal_digits_as_hex(number);
            Ipv6Addr::from(groups).into()
        }
    }
}

impl NetworkLayout {
    /// Returns the cluster address and all interfaces of the host with this number.
    pub(crate) fn host_addresses(
        self,
        subnet: Ipv4Addr,
        number: u8,
    ) -> (IpAddr, NetworkInterfaces) {
        let (v4, v6) = (ipv4_host(subnet, number), ipv6_host(subnet, number));
        let [a, b, c, _] = subnet.octets();
        let mut cluster_addresses = Vec::new();
        let ipv4_address = |ip| InterfaceAddress { ip, prefix: 24, is_deprecated: false };
        let ipv6_address = |ip| InterfaceAddress { ip, prefix: 64, is_deprecated: false };
        if self.family != IpFamily::Ipv6 {
            if self.uses_secondary_address {
                // Both addresses must be in one subnet, so that the kernel selects the primary address as the source.
                let primary = ipv4_host(Ipv4Addr::new(a, b, c ^ 1, 0), number);
                cluster_addresses
                    .push(InterfaceAddress { prefix: 23, ..ipv4_address(primary.into()) });
                cluster_addresses.push(InterfaceAddress { prefix: 23, ..ipv4_address(v4.into()) });
            } else {
                cluster_addresses.push(ipv4_address(v4.into()));
            }
        }
        if self.family != IpFamily::Ipv4 {
            if self.uses_secondary_address {
                let mut groups = v6.segments();
                groups[6] = 1;
                cluster_addresses.push(ipv6_address(Ipv6Addr::from(groups).into()));
            }
            cluster_addresses.push(InterfaceAddress {
                is_deprecated: self.uses_secondary_address,
                ..ipv6_address(v6.into())
            });
        }
        let mut interfaces = vec![cluster_addresses];
        if self.has_public_network {
            let mut public_addresses = Vec::new();
            if self.family != IpFamily::Ipv6 {
                public_addresses.push(ipv4_address(ipv4_host(PUBLIC_IPV4, number).into()));
            }
            if self.family != IpFamily::Ipv4 {
                let mut groups = PUBLIC_IPV6.segments();
                groups[7] = decimal_digits_as_hex(number);
                public_addresses.push(ipv6_address(Ipv6Addr::from(groups).into()));
            }
            interfaces.push(public_addresses);
        }
        let advertised = if self.family == IpFamily::Ipv6 { v6.into() } else { v4.into() };
        (advertised, NetworkInterfaces(interfaces))
    }
}

fn ipv4_host(subnet: Ipv4Addr, number: u8) -> Ipv4Addr {
    let [a, b, c, _] = subnet.octets();
    Ipv4Addr::new(a, b, c, number)
}

/// Returns an IPv6 address that reads like the IPv4 address: 10.77.0.21 becomes fd00:10:77::21.
fn ipv6_host(subnet: Ipv4Addr, number: u8) -> Ipv6Addr {
    let [a, b, c, number] = ipv4_host(subnet, number).octets().map(decimal_digits_as_hex);
    Ipv6Addr::new(0xfd00, a, b, c, 0, 0, 0, number)
}

fn decimal_digits_as_hex(number: u8) -> u16 {
    let number = u16::from(number);
    ((number / 100) << 8) | ((number / 10 % 10) << 4) | (number % 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SUBNET: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 0);

    fn addresses_as_text(layout: NetworkLayout) -> (String, Vec<Vec<String>>) {
        let (advertised, NetworkInterfaces(interfaces)) = layout.host_addresses(SUBNET, 121);
        let format_interface = |interface: &Vec<InterfaceAddress>| {
            interface.iter().map(|address| format!("{}/{}", address.ip, address.prefix)).collect()
        };
        (advertised.to_string(), interfaces.iter().map(format_interface).collect())
    }

    #[test]
    fn addresses_match_the_requested_layout() {
        let plain = NetworkLayout::default();
        assert_eq!(
            addresses_as_text(plain),
            ("10.77.0.121".into(), vec![vec!["10.77.0.121/24".into()]])
        );
        let ipv6 = NetworkLayout { family: IpFamily::Ipv6, has_public_network: true, ..plain };
        let interfaces = vec![vec!["fd00:10:77::121/64".into()], vec!["2001:db8::121/64".into()]];
        assert_eq!(addresses_as_text(ipv6), ("fd00:10:77::121".into(), interfaces));
        let secondary = NetworkLayout { uses_secondary_address: true, ..plain };
        let interface = vec!["10.77.1.121/23".into(), "10.77.0.121/23".into()];
        assert_eq!(addresses_as_text(secondary), ("10.77.0.121".into(), vec![interface]));
    }

    #[test]
    fn renumbering_changes_only_the_cluster_network() {
        let layout = NetworkLayout {
            family: IpFamily::Dual,
            has_public_network: true,
            uses_secondary_address: false,
        };
        let (_, interfaces) = layout.host_addresses(SUBNET, 21);
        let (_, other) = layout.host_addresses(SUBNET, 254);
        let renumbered = interfaces.clone().with_host_number(254);
        assert_eq!((&renumbered.0[0], &renumbered.0[1]), (&other.0[0], &interfaces.0[1]));
    }

    #[test]
    fn secondary_ipv6_address_is_not_the_default_source() {
        let layout = NetworkLayout {
            family: IpFamily::Ipv6,
            uses_secondary_address: true,
            has_public_network: false,
        };
        let (advertised, NetworkInterfaces(interfaces)) = layout.host_addresses(SUBNET, 21);
        let deprecated: Vec<IpAddr> = interfaces[0]
            .iter()
            .filter(|address| address.is_deprecated)
            .map(|address| address.ip)
            .collect();
        assert_eq!((deprecated, interfaces[0].len()), (vec![advertised], 2));
    }
}

//! Batches of changes to nftables set elements, in two encodings: text for `nft`, and netlink messages for the kernel.

use std::fmt;
use std::net::Ipv4Addr;

use super::rules::NFT_TABLE;
use crate::Subnet;
use crate::kernel::family::IpFamily;
use crate::kernel::netfilter::elements::NftTransaction;

/// Changes that are applied in one transaction.
#[derive(Debug, PartialEq, Eq)]
pub struct ElementBatch(pub Vec<SetChange>);

/// Elements that are added to one set, or removed from it.
#[derive(Debug, PartialEq, Eq)]
pub struct SetChange {
    pub family: IpFamily,
    pub is_add: bool,
    pub set: String,
    pub elements: Vec<SetElement>,
}

/// An element of a set, or an entry of a map whose values are addresses.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SetElement {
    pub key: Vec<KeyField>,
    pub value: Option<Ipv4Addr>,
}

/// One component of a concatenated set key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyField {
    Device(String),
    Address(Ipv4Addr),
    Range(Subnet),
    Number(u32),
}

/// Size of an interface name in the kernel (`IFNAMSIZ`).
const IFNAME_LEN: usize = 16;

impl ElementBatch {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Encodes the batch for netlink. Returns `None` if it contains a range, so that the caller uses `nft` instead:
    /// ranges have many netlink encodings, and change too rarely for the speed to matter.
    pub fn to_transaction(&self) -> Option<NftTransaction> {
        let mut transaction = NftTransaction::new(NFT_TABLE);
        for change in &self.0 {
            let SetChange { family, is_add, set, elements } = change;
            let elements: Option<Vec<_>> =
                elements.iter().map(|element| element.encode(*family)).collect();
            transaction.update_elements(family.af_number(), *is_add, set, &elements?);
        }
        Some(transaction)
    }
}

impl SetChange {
    pub fn new(is_add: bool, set: &str, elements: impl Iterator<Item = SetElement>) -> Self {
        let (family, set) = (IpFamily::Ipv4, set.to_owned());
        SetChange { family, is_add, set, elements: elements.collect() }
    }
}

impl SetElement {
    fn encode(&self, family: IpFamily) -> Option<(Vec<u8>, Option<Vec<u8>>)> {
        let fields: Option<Vec<Vec<u8>>> =
            self.key.iter().map(|field| field.encode(family)).collect();
        Some((fields?.concat(), self.value.map(|address| family.octets(address))))
    }

    fn write(&self, f: &mut fmt::Formatter<'_>, family: IpFamily) -> fmt::Result {
        for (index, field) in self.key.iter().enumerate() {
            f.write_str(if index == 0 { "" } else { " . " })?;
            match field {
                KeyField::Device(name) => write!(f, "\"{name}\"")?,
                KeyField::Address(address) => write!(f, "{}", family.to_kernel_ip(*address))?,
                KeyField::Range(subnet) => {
                    let (base, length) =
                        family.to_kernel_cidr((subnet.network(), subnet.prefix_len()));
                    write!(f, "{base}/{length}")?;
                }
                KeyField::Number(number) => write!(f, "{number}")?,
            }
        }
        match self.value {
            Some(address) => write!(f, " : {}", family.to_kernel_ip(address)),
            None => Ok(()),
        }
    }
}

impl KeyField {
    fn encode(&self, family: IpFamily) -> Option<Vec<u8>> {
        match self {
            KeyField::Device(name) => {
                let mut bytes = name.as_bytes().to_vec();
                bytes.resize(IFNAME_LEN, 0);
                Some(bytes)
            }
            KeyField::Address(address) => Some(family.octets(*address)),
            KeyField::Number(number) => Some(number.to_ne_bytes().to_vec()),
            KeyField::Range(_) => None,
        }
    }
}

impl fmt::Display for ElementBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for change in &self.0 {
            let command = if change.is_add { "add" } else { "delete" };
            write!(
                f,
                "{command} element {} {NFT_TABLE} {} {{ ",
                change.family.nft_keyword(),
                change.set
            )?;
            for (index, element) in change.elements.iter().enumerate() {
                f.write_str(if index == 0 { "" } else { ", " })?;
                element.write(f, change.family)?;
            }
            writeln!(f, " }}")?;
        }
        Ok(())
    }
}

impl fmt::Display for SetElement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write(f, IpFamily::Ipv4)
    }
}

//! Changes of elements, in both languages that the packet filter understands: text for `nft`, and messages
//! for the kernel.

use std::fmt;
use std::net::Ipv4Addr;

use super::rules::TABLE;
use crate::Subnet;
use crate::kernel::family::Family;
use crate::kernel::netfilter::elements::Transaction;

/// Changes that are made in one transaction.
#[derive(Debug, PartialEq, Eq)]
pub struct Batch(pub Vec<Change>);

/// Elements that are added to one set, or removed from it.
#[derive(Debug, PartialEq, Eq)]
pub struct Change {
    pub family: Family,
    pub is_new: bool,
    pub set: String,
    pub elements: Vec<Element>,
}

/// An element of a set, or of a map that leads from it to an address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Element {
    pub key: Vec<Field>,
    pub leads_to: Option<Ipv4Addr>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Field {
    Device(String),
    Address(Ipv4Addr),
    Range(Subnet),
    Number(u32),
}

/// The kernel's length of device names.
const DEVICE: usize = 16;

impl Batch {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// For the kernel; `None` if it contains a range. Ranges have many forms, and rarely change.
    pub fn transaction(&self) -> Option<Transaction> {
        let mut transaction = Transaction::new(TABLE);
        for change in &self.0 {
            let Change { family, is_new, set, elements } = change;
            let elements: Option<Vec<_>> =
                elements.iter().map(|element| element.bytes(*family)).collect();
            transaction.change(family.number(), *is_new, set, &elements?);
        }
        Some(transaction)
    }
}

impl Change {
    pub fn new(is_new: bool, set: &str, elements: impl Iterator<Item = Element>) -> Self {
        let (family, set) = (Family::Ipv4, set.to_owned());
        Change { family, is_new, set, elements: elements.collect() }
    }
}

impl Element {
    fn bytes(&self, family: Family) -> Option<(Vec<u8>, Option<Vec<u8>>)> {
        let fields: Option<Vec<Vec<u8>>> =
            self.key.iter().map(|field| field.bytes(family)).collect();
        Some((fields?.concat(), self.leads_to.map(|address| family.octets(address))))
    }

    fn write(&self, f: &mut fmt::Formatter<'_>, family: Family) -> fmt::Result {
        for (number, field) in self.key.iter().enumerate() {
            f.write_str(if number == 0 { "" } else { " . " })?;
            match field {
                Field::Device(name) => write!(f, "\"{name}\"")?,
                Field::Address(address) => write!(f, "{}", family.ip(*address))?,
                Field::Range(subnet) => {
                    let (base, length) = family.prefix((subnet.network(), subnet.prefix_len()));
                    write!(f, "{base}/{length}")?;
                }
                Field::Number(number) => write!(f, "{number}")?,
            }
        }
        match self.leads_to {
            Some(address) => write!(f, " : {}", family.ip(address)),
            None => Ok(()),
        }
    }
}

impl Field {
    fn bytes(&self, family: Family) -> Option<Vec<u8>> {
        match self {
            Field::Device(name) => {
                let mut bytes = name.as_bytes().to_vec();
                bytes.resize(DEVICE, 0);
                Some(bytes)
            }
            Field::Address(address) => Some(family.octets(*address)),
            Field::Number(number) => Some(number.to_ne_bytes().to_vec()),
            Field::Range(_) => None,
        }
    }
}

impl fmt::Display for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for change in &self.0 {
            let command = if change.is_new { "add" } else { "delete" };
            write!(f, "{command} element {} {TABLE} {} {{ ", change.family.word(), change.set)?;
            for (number, element) in change.elements.iter().enumerate() {
                f.write_str(if number == 0 { "" } else { ", " })?;
                element.write(f, change.family)?;
            }
            writeln!(f, " }}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Element {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write(f, Family::Ipv4)
    }
}

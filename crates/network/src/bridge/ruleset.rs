//! Simulates the path of a packet through this host's firewall rules.
//!
//! The goal is to find the default verdict, for a packet that no specific rule targets. Conditions that cannot be
//! evaluated here (marks, rate limits, address sets) count as not matching, unless the rule accepts and the packet has
//! `allows_uncertain_accept` set. Only IPv4 is simulated, because containers on the bridge have no IPv6.

mod iptables;
mod nft;
mod rule;

use std::collections::BTreeMap;

use super::Subnet;
use crate::kernel::nft::{NftError, run, run_nft};
use rule::{FirewallRule, RuleVerdict};

/// The netfilter hook at which a packet is filtered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NetfilterHook {
    Input,
    Forward,
    Output,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PacketProtocol {
    Tcp,
    Udp,
}

/// The known properties of a packet whose path is simulated.
#[derive(Debug, Clone, Copy)]
pub struct SimulatedPacket<'a> {
    pub hook: NetfilterHook,
    /// The device on which the packet arrives.
    pub in_device: Option<&'a str>,
    /// The device through which the packet leaves.
    pub out_device: Option<&'a str>,
    pub source: Option<Subnet>,
    pub protocol: PacketProtocol,
    pub port: Option<u16>,
    /// Whether the packet is a reply rather than the first packet of a connection.
    pub is_reply: bool,
    /// Whether a rule that only might match, such as a rule for specific senders, counts as accepting the packet.
    pub allows_uncertain_accept: bool,
}

/// The tool that manages a table of rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FirewallBackend {
    /// Native nftables rules.
    Nftables,
    IptablesNft,
    IptablesLegacy,
}

/// The position in the ruleset at which a packet is dropped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DropLocation {
    pub backend: FirewallBackend,
    pub family: String,
    pub table: String,
    /// The base chain that the packet entered.
    pub base_chain: String,
    /// The 1-based index of the base chain's rule that leads to the drop, or `None` if the chain's policy drops it.
    pub rule_number: Option<usize>,
    /// The chain that contains the dropping rule, if the base chain's rule is a jump.
    pub dropping_chain: Option<String>,
}

/// All IPv4 firewall rules of this host.
#[derive(Debug, Clone, Default)]
pub struct HostRuleset {
    tables: BTreeMap<(FirewallBackend, String, String), FilterTable>,
}

type FilterTable = BTreeMap<String, FilterChain>;

#[derive(Debug, Clone, Default)]
struct FilterChain {
    hook: Option<NetfilterHook>,
    /// Whether the chain's policy drops packets that reach its end.
    has_drop_policy: bool,
    rules: Vec<FirewallRule>,
}

/// The result of evaluating a chain for a packet.
enum ChainOutcome {
    Accepted,
    /// The packet was dropped in the named chain. The name is empty until `evaluate_chain` fills it in, and stays empty
    /// for a drop in the base chain.
    Dropped(String),
    /// Evaluation continues in the calling chain, after the jump.
    Returned,
}

/// Maximum depth of nested jumps; the kernel allows 16.
const MAX_JUMP_DEPTH: u32 = 32;
const LEGACY_TABLES_PATH: &str = "/proc/net/ip_tables_names";

/// Returns whether legacy iptables may have rules on this host.
pub fn has_legacy_filter_table() -> bool {
    let tables = std::fs::read_to_string(LEGACY_TABLES_PATH).unwrap_or_default();
    tables.lines().any(|table| table == "filter")
}

impl HostRuleset {
    /// Reads the rules of the calling thread's network namespace.
    pub async fn read() -> Result<Self, NftError> {
        let listing = run_nft(&["-j", "-t", "list", "ruleset"], "").await?;
        let mut ruleset = HostRuleset { tables: nft::parse(&listing)? };
        let filter_key = (FirewallBackend::Nftables, "ip".to_owned(), "filter".to_owned());
        let made_by_iptables =
            |table: &FilterTable| table.keys().any(|name| is_iptables_chain(name));
        if ruleset.tables.get(&filter_key).is_some_and(made_by_iptables) {
            // nft cannot fully decode rules that iptables created.
            if let Ok(saved) = run("iptables-nft-save", &["-t", "filter"], "").await {
                ruleset.tables.remove(&filter_key);
                ruleset.add_iptables(FirewallBackend::IptablesNft, &saved);
            }
        }
        // Running legacy iptables loads its tables, so run it only if they are already in use.
        if has_legacy_filter_table()
            && let Ok(saved) = run("iptables-legacy-save", &["-t", "filter"], "").await
        {
            ruleset.add_iptables(FirewallBackend::IptablesLegacy, &saved);
        }
        Ok(ruleset)
    }

    /// Builds a ruleset from an nft JSON listing and the output of `iptables-save`.
    #[cfg(test)]
    pub fn from_listings(listing: &str, saved: Option<&str>) -> Self {
        let mut ruleset = HostRuleset { tables: nft::parse(listing).expect("a valid nft listing") };
        if let Some(saved) = saved {
            ruleset.add_iptables(FirewallBackend::IptablesNft, saved);
        }
        ruleset
    }

    fn add_iptables(&mut self, backend: FirewallBackend, saved: &str) {
        let key = (backend, "ip".to_owned(), "filter".to_owned());
        self.tables.insert(key, iptables::parse(saved));
    }

    /// Returns whether the base chain of `location` jumps to the chain `target`. The existence of `target` proves
    /// nothing, because firewall tools leave their chains behind when they are disabled.
    pub fn jumps_to(&self, location: &DropLocation, target: &str) -> bool {
        let key = (location.backend, location.family.clone(), location.table.clone());
        let base = self.tables.get(&key).and_then(|table| table.get(&location.base_chain));
        let is_jump = |rule: &FirewallRule| matches!(&rule.verdict, RuleVerdict::Jump(name) if name == target);
        base.is_some_and(|base| base.rules.iter().any(is_jump))
    }

    /// Returns whether any table is managed by `backend`.
    pub fn has_backend(&self, backend: FirewallBackend) -> bool {
        self.tables.keys().any(|(table_backend, _, _)| *table_backend == backend)
    }

    /// Returns one location for every base chain that drops the packet.
    pub fn find_drops(&self, packet: &SimulatedPacket<'_>) -> Vec<DropLocation> {
        let mut drops = Vec::new();
        for ((backend, family, table), chains) in &self.tables {
            let base_chains = chains.iter().filter(|(_, chain)| chain.hook == Some(packet.hook));
            for (name, base) in base_chains {
                if let Some((rule_number, dropping_chain)) =
                    evaluate_base_chain(chains, base, packet)
                {
                    drops.push(DropLocation {
                        backend: *backend,
                        family: family.clone(),
                        table: table.clone(),
                        base_chain: name.clone(),
                        rule_number,
                        dropping_chain,
                    });
                }
            }
        }
        drops
    }
}

fn is_iptables_chain(chain: &str) -> bool {
    matches!(chain, "INPUT" | "FORWARD" | "OUTPUT")
}

/// If the base chain drops the packet, returns the `rule_number` and `dropping_chain` of its [`DropLocation`].
fn evaluate_base_chain(
    table: &FilterTable,
    base: &FilterChain,
    packet: &SimulatedPacket<'_>,
) -> Option<(Option<usize>, Option<String>)> {
    for (index, rule) in base.rules.iter().enumerate() {
        match evaluate_rule(table, rule, packet, 0) {
            Some(ChainOutcome::Accepted) => return None,
            Some(ChainOutcome::Dropped(dropping_chain)) => {
                return Some((
                    Some(index + 1),
                    Some(dropping_chain).filter(|dropping_chain| !dropping_chain.is_empty()),
                ));
            }
            Some(ChainOutcome::Returned) => break,
            None => {}
        }
    }
    base.has_drop_policy.then_some((None, None))
}

/// Returns the rule's outcome for the packet, or `None` if evaluation continues with the next rule.
fn evaluate_rule(
    table: &FilterTable,
    rule: &FirewallRule,
    packet: &SimulatedPacket<'_>,
    depth: u32,
) -> Option<ChainOutcome> {
    let is_certain_match = match rule.matches(packet) {
        Some(false) => return None,
        Some(true) => true,
        None if packet.allows_uncertain_accept => false,
        None => return None,
    };
    let outcome = match &rule.verdict {
        RuleVerdict::Continue => None,
        RuleVerdict::Accept => Some(ChainOutcome::Accepted),
        RuleVerdict::Drop => Some(ChainOutcome::Dropped(String::new())),
        RuleVerdict::Return => Some(ChainOutcome::Returned),
        RuleVerdict::Jump(name) => match evaluate_chain(table, name, packet, depth + 1) {
            ChainOutcome::Returned => None,
            outcome => Some(outcome),
        },
        RuleVerdict::Goto(name) => Some(evaluate_chain(table, name, packet, depth + 1)),
    };
    // A rule that only might match counts only if it accepts the packet.
    outcome.filter(|outcome| is_certain_match || matches!(outcome, ChainOutcome::Accepted))
}

fn evaluate_chain(
    table: &FilterTable,
    name: &str,
    packet: &SimulatedPacket<'_>,
    depth: u32,
) -> ChainOutcome {
    let Some(chain) = table.get(name).filter(|_| depth < MAX_JUMP_DEPTH) else {
        return ChainOutcome::Returned;
    };
    let mut outcomes =
        chain.rules.iter().filter_map(|rule| evaluate_rule(table, rule, packet, depth));
    match outcomes.next() {
        Some(ChainOutcome::Dropped(dropping_chain)) if dropping_chain.is_empty() => {
            ChainOutcome::Dropped(name.to_owned())
        }
        Some(outcome) => outcome,
        None => ChainOutcome::Returned,
    }
}

#[cfg(test)]
mod tests;

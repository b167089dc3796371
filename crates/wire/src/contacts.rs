//! The header that lists the managers' addresses in each response to a user.

/// Name of the header. Its value is a comma-separated list of addresses.
pub const HEADER: &str = "cluster-managers";
/// Maximum number of addresses that are sent, because the size of a header is limited.
const MAX_ADDRESSES: usize = 64;

pub fn encode<'a>(addresses: impl Iterator<Item = &'a str>) -> String {
    addresses.take(MAX_ADDRESSES).collect::<Vec<_>>().join(",")
}

pub fn decode(text: &str) -> Vec<String> {
    text.split(',').filter(|address| !address.is_empty()).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_round_trip() {
        let sent = ["10.0.0.1:7100", "[fd00::1]:7100"];
        assert_eq!(decode(&encode(sent.into_iter())), sent);
        assert!(decode(&encode(std::iter::empty())).is_empty());
    }
}

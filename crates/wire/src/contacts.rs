//! Where the managers are, as the header of each response to a user lists them.

/// The header.
pub const KEY: &str = "cluster-managers";
/// No more than these are sent: a header has its bounds.
const ADDRESSES_MAX: usize = 64;

pub fn encode<'a>(addresses: impl Iterator<Item = &'a str>) -> String {
    addresses.take(ADDRESSES_MAX).collect::<Vec<_>>().join(",")
}

pub fn decode(text: &str) -> Vec<String> {
    text.split(',').filter(|address| !address.is_empty()).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_arrive_as_they_were_sent() {
        let sent = ["10.0.0.1:7100", "[fd00::1]:7100"];
        assert_eq!(decode(&encode(sent.into_iter())), sent);
        assert!(decode(&encode(std::iter::empty())).is_empty());
    }
}

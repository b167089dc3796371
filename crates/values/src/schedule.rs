//! Parses `--schedule "*/5 * * * *"`. Managers evaluate the schedule. This module only expands crontab nicknames to the
//! five fields, which managers of every release support.

use super::excerpt;

/// Expands the nicknames from `crontab(5)`, such as `@daily`. Any other schedule, including an empty one, is returned
/// unchanged.
pub fn schedule(text: &str) -> Result<String, String> {
    let nickname = text.trim().to_ascii_lowercase();
    let fields = match nickname.as_str() {
        "@hourly" => "0 * * * *",
        "@daily" | "@midnight" => "0 0 * * *",
        "@weekly" => "0 0 * * 0",
        "@monthly" => "0 0 1 * *",
        "@yearly" | "@annually" => "0 0 1 1 *",
        _ if nickname.starts_with('@') => {
            return Err(format!(
                "`{}` is unknown; write @hourly, @daily, @weekly, @monthly, @yearly, or five \
                 fields such as */5 * * * *",
                excerpt(text)
            ));
        }
        _ => text,
    };
    Ok(fields.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nicknames_expand_to_cron_fields() {
        assert_eq!(schedule("@daily").as_deref(), Ok("0 0 * * *"));
        assert_eq!(schedule("@Hourly").as_deref(), Ok("0 * * * *"));
        assert_eq!(schedule("30 2 * * *").as_deref(), Ok("30 2 * * *"));
        assert_eq!(schedule("").as_deref(), Ok(""));
        assert!(schedule("@reboot").unwrap_err().contains("@daily"));
        assert!(schedule("@every 5m").unwrap_err().contains("*/5"));
    }
}

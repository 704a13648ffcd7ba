//! Timeouts and intervals: a profile with individual overrides.

use serde::{Deserialize, Deserializer};
use sustain_failover::Timing;

#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Profile {
    /// For nodes on a LAN or over the Internet.
    #[default]
    Usual,
    /// For nodes on one switch that have spare CPU capacity.
    Fast,
}

/// Reads the table `timing`. Omitted keys take their values from its `profile`.
pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Timing, D::Error> {
    use serde::de::Error;
    let mut given = toml::Table::deserialize(deserializer)?;
    let profile = given.remove("profile").map(Profile::deserialize).transpose().map_err(D::Error::custom)?;
    let defaults = match profile.unwrap_or_default() {
        Profile::Usual => Timing::default(),
        Profile::Fast => Timing::fast(),
    };
    let mut table = toml::Table::try_from(defaults).map_err(D::Error::custom)?;
    table.extend(given);
    table.try_into().map_err(D::Error::custom)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Deserialize)]
    struct Config {
        #[serde(default, deserialize_with = "deserialize")]
        timing: Timing,
    }

    #[test]
    fn omitted_keys_come_from_the_profile() {
        let read = |text: &str| toml::from_str::<Config>(text).map(|config| config.timing);
        assert_eq!(read("").unwrap(), Timing::default());
        assert_eq!(read("[timing]\npoll-ms = 7").unwrap(), Timing { poll_ms: 7, ..Timing::default() });
        let fast = read("[timing]\nprofile = \"fast\"\nlonely-ms = 7").unwrap();
        assert_eq!(fast, Timing { lonely_ms: 7, ..Timing::fast() });
        for (wrong, expected) in [("profile = \"slow\"", "slow"), ("poll = 7", "poll")] {
            let error = read(&format!("[timing]\n{wrong}")).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}

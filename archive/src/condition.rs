//! What the uploads have found out about a series. The archive records it, so that it outlives a failover, and reaches
//! an operator who prunes from another machine.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// The condition of a series at its last upload.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Condition {
    /// When the last upload that has verified a share began, in milliseconds since 1970.
    pub(crate) verified_ms: Option<u64>,
    /// The name, within the series, of the object after which the next share begins.
    pub(crate) cursor: Option<String>,
    /// The full names of the needed objects that are missing or damaged.
    pub damaged: BTreeSet<String>,
    /// Whether an exported recovery file had all the uploader's secrets.
    pub has_recovery_file: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_condition_is_frozen() {
        let text = r#"{"verified_ms":5,"cursor":"a","damaged":["mail.01/b"],"has_recovery_file":true}"#;
        let condition = Condition {
            verified_ms: Some(5),
            cursor: Some("a".to_owned()),
            damaged: ["mail.01/b".to_owned()].into(),
            has_recovery_file: true,
        };
        assert_eq!(serde_json::to_string(&condition).unwrap(), text);
        assert_eq!(serde_json::from_str::<Condition>(text).unwrap(), condition);
    }
}

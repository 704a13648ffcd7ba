//! Logic: the messages that wait for each recipient. They go one at a time and in order, and a failed one is repeated.

use std::collections::{BTreeMap, VecDeque};

/// The most messages that wait for one recipient. The second oldest then gives way.
const WAITING_MAX: usize = 64;

/// The wait after the first failure, which doubles with each further one, and the longest wait.
const RETRY_MS_MIN: u64 = 5_000;
const RETRY_MS_MAX: u64 = 300_000;

#[derive(Debug)]
struct Line<T> {
    messages: VecDeque<T>,
    /// When the first message is due; none while it is being sent.
    due_ms: Option<u64>,
    retry_ms: u64,
    failure: Option<String>,
}

/// The lines of the recipients for which something waits, by their names.
#[derive(Debug)]
pub(super) struct Outbox<T>(BTreeMap<String, Line<T>>);

impl<T> Default for Outbox<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T: Clone> Outbox<T> {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn push(&mut self, recipient: &str, message: T) {
        let empty =
            Line { messages: VecDeque::new(), due_ms: Some(0), retry_ms: RETRY_MS_MIN, failure: None };
        let line = self.0.entry(recipient.to_owned()).or_insert(empty);
        if line.messages.len() == WAITING_MAX {
            line.messages.remove(1);
        }
        line.messages.push_back(message);
    }

    /// Drops the messages for recipients that were removed.
    pub(super) fn retain(&mut self, is_kept: impl Fn(&str) -> bool) {
        self.0.retain(|recipient, _| is_kept(recipient));
    }

    /// Returns the message that is due for a recipient. No other is due until [`Self::finish`].
    pub(super) fn begin(&mut self, now_ms: u64, recipient: &str) -> Option<T> {
        let line = self.0.get_mut(recipient)?;
        line.due_ms.take_if(|due_ms| *due_ms <= now_ms)?;
        line.messages.front().cloned()
    }

    pub(super) fn finish(&mut self, now_ms: u64, recipient: &str, outcome: Result<(), String>) {
        let Some(line) = self.0.get_mut(recipient) else { return };
        line.failure = outcome.err();
        if line.failure.is_some() {
            line.due_ms = Some(now_ms + line.retry_ms);
            line.retry_ms = (2 * line.retry_ms).min(RETRY_MS_MAX);
            return;
        }
        line.messages.pop_front();
        line.due_ms = Some(now_ms);
        line.retry_ms = RETRY_MS_MIN;
        if line.messages.is_empty() {
            self.0.remove(recipient);
        }
    }

    pub(super) fn failures(&self) -> Vec<(String, usize, String)> {
        let lines = self.0.iter();
        lines
            .filter_map(|(name, line)| Some((name.clone(), line.messages.len(), line.failure.clone()?)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_message_is_repeated_ever_more_rarely_and_delays_only_its_recipient() {
        let mut outbox = Outbox::default();
        for (recipient, message) in [("mail", 1), ("mail", 2), ("chat", 1)] {
            outbox.push(recipient, message);
        }
        let mut attempts = Vec::new();
        for now_ms in (0..1_000_000).step_by(1_000) {
            if let Some(message) = outbox.begin(now_ms, "mail") {
                assert_eq!((message, outbox.begin(now_ms, "mail")), (1, None));
                attempts.push(now_ms / 1_000);
                outbox.finish(now_ms, "mail", Err("refused".to_owned()));
            }
        }
        assert_eq!(attempts, [0, 5, 15, 35, 75, 155, 315, 615, 915]);
        assert_eq!(outbox.failures(), [("mail".to_owned(), 2, "refused".to_owned())]);
        for (recipient, message) in [("chat", 1), ("mail", 1), ("mail", 2)] {
            assert_eq!(outbox.begin(2_000_000, recipient), Some(message));
            outbox.finish(2_000_000, recipient, Ok(()));
        }
        assert!(outbox.is_empty());
    }

    #[test]
    fn a_full_line_keeps_its_first_and_its_newest_messages() {
        let mut outbox = Outbox::default();
        (0..1_000).for_each(|message| outbox.push("mail", message));
        let mut sent = Vec::new();
        while let Some(message) = outbox.begin(0, "mail") {
            sent.push(message);
            outbox.finish(0, "mail", Ok(()));
        }
        assert_eq!(sent, [0].into_iter().chain(937..1_000).collect::<Vec<_>>());
    }
}

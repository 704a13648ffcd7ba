//! Reads the guest's clock and advances it, through the guest agent.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::json;
use sustain_proto::Span;

use super::Clock;
use super::history::Reading;
use crate::guest::agent::{AgentError, Connection, shell};
use crate::limits::{
    AGENT_ANSWER_TIMEOUT, CLOCK_ATTEMPTS_MAX, CLOCK_LAG_MS, CLOCK_LEAD_MS, CLOCK_RELATIVE_STEP_MS_MAX,
    CLOCK_ROUND_TRIP_MS, CLOCK_TOLERANCE_MS,
};

const ADVANCE: &str = include_str!("advance.pl");

/// Why the clock is not within the tolerance.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClockError {
    #[error(transparent)]
    Agent(#[from] AgentError),
    #[error(
        "it is {} behind, and perl, guest-set-time and date all failed to set it ({reason}); allow guest-set-time in \
         the guest's agent, or run NTP in the guest",
        Span(lag_ms.unsigned_abs())
    )]
    Denied { lag_ms: i64, reason: String },
    #[error("it is still {} behind after a correction; check this host's clock", Span(.0.unsigned_abs()))]
    Behind(i64),
    #[error(
        "it is {} ahead of this host's and is never set back; correct this host's clock if that is wrong, and \
         otherwise set the guest's or restart the service",
        Span(.0.unsigned_abs())
    )]
    Ahead(i64),
}

/// Bounds on how far the guest is behind; negative if it is ahead. They differ by the agent's round-trip time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Lag {
    pub(super) min_ms: i64,
    max_ms: i64,
}

impl Lag {
    /// The best estimate of guest time minus host time.
    pub(crate) fn offset_ms(self) -> f64 {
        (self.min_ms + self.max_ms) as f64 / -2.0
    }

    /// Fails if the clock is certainly further off than this.
    pub(crate) fn within(self, tolerance_ms: i64) -> Result<(), ClockError> {
        if self.min_ms > tolerance_ms {
            return Err(ClockError::Behind(self.min_ms));
        }
        if self.max_ms < -tolerance_ms { Err(ClockError::Ahead(-self.max_ms)) } else { Ok(()) }
    }
}

impl Clock {
    /// Measures the lag and records it. A slow reading is imprecise, so it is repeated.
    pub(crate) fn measure(&self, connection: &mut Connection) -> Result<Lag, AgentError> {
        let command = "guest-get-time";
        let mut attempts = 0;
        loop {
            let sent_ms = host_ms();
            let answer = connection.call(command, &json!({}), AGENT_ANSWER_TIMEOUT)?;
            let guest_ns = answer.as_i64().ok_or(AgentError::Invalid { command, what: "no time" })?;
            let reading = Reading { host_ms: host_ms(), guest_ms: guest_ns / 1_000_000 };
            let lag = Lag { min_ms: sent_ms - reading.guest_ms, max_ms: reading.lag_ms() };
            attempts += 1;
            if lag.max_ms - lag.min_ms <= CLOCK_ROUND_TRIP_MS || attempts == CLOCK_ATTEMPTS_MAX {
                let mut state = self.state.lock();
                state.history.record(reading);
                state.lag_ms = lag.min_ms;
                return Ok(lag);
            }
        }
    }

    /// Advances a clock whose lag has just been measured, if necessary. Returns the remaining lag.
    pub(crate) fn correct(
        &self,
        connection: &mut Connection,
        mut lag: Lag,
        attempts: u32,
    ) -> Result<Lag, ClockError> {
        for _ in 0..attempts {
            if lag.min_ms < CLOCK_LAG_MS {
                break;
            }
            lag = self.advance(connection, lag)?;
        }
        Ok(lag)
    }

    /// Uses the best method that the guest supports. The fallbacks set an absolute time, which is a backward step if
    /// the guest takes longer than the lag plus [`CLOCK_LEAD_MS`] to apply it.
    fn advance(&self, connection: &mut Connection, lag: Lag) -> Result<Lag, ClockError> {
        let [target, minimum] =
            [host_ms(), lag.min_ms.min(CLOCK_RELATIVE_STEP_MS_MAX)].map(|ms| (ms * 1_000).to_string());
        if run(connection, r#"LC_ALL=C exec perl -e "$@""#, &[ADVANCE, &target, &minimum])?.is_ok() {
            return Ok(self.measure(connection)?);
        }
        let time = json!({ "time": (host_ms() + CLOCK_LEAD_MS).saturating_mul(1_000_000) });
        let refused = match connection.call("guest-set-time", &time, AGENT_ANSWER_TIMEOUT) {
            Err(AgentError::Refused { .. }) => true,
            outcome => outcome.map(|_| false)?,
        };
        // The agent also reports an error if it has set the system clock but not the hardware clock.
        let mut lag = self.measure(connection)?;
        if !refused || lag.min_ms < CLOCK_LAG_MS {
            return Ok(lag);
        }
        // BusyBox accepts only whole seconds. The last one removes most of a large lag at once, and the next one the
        // rest. Both are one step, because a guest with frequent pauses gets no second step soon.
        if lag.min_ms >= 1_000 + CLOCK_TOLERANCE_MS {
            lag = self.set_to_whole_second(connection, lag)?;
            if lag.min_ms < CLOCK_LAG_MS {
                return Ok(lag);
            }
        }
        let wait_ms = 1_000 - (host_ms() + CLOCK_LEAD_MS) % 1_000;
        std::thread::sleep(Duration::from_millis(wait_ms.unsigned_abs()));
        self.set_to_whole_second(connection, lag)
    }

    /// Advances the clock to the beginning of the host's current second with `date`, and returns the remaining lag.
    fn set_to_whole_second(&self, connection: &mut Connection, lag: Lag) -> Result<Lag, ClockError> {
        let second = ((host_ms() + CLOCK_LEAD_MS) / 1_000).to_string();
        let set = run(connection, r#"[ "$(date +%s)" -ge "$1" ] || exec date -u -s "@$1""#, &[&second])?;
        set.map_err(|reason| ClockError::Denied { lag_ms: lag.min_ms, reason })?;
        Ok(self.measure(connection)?)
    }
}

/// Runs a script. The inner error says why a working agent could not run it successfully.
fn run(
    connection: &mut Connection,
    script: &str,
    arguments: &[&str],
) -> Result<Result<(), String>, AgentError> {
    match shell(connection, script, arguments, AGENT_ANSWER_TIMEOUT) {
        // BusyBox's date exits with 0 when it cannot set the clock.
        Ok(outcome) if outcome.code == Some(0) && outcome.stderr.is_empty() => Ok(Ok(())),
        Ok(outcome) => {
            let text = String::from_utf8_lossy(&outcome.stderr);
            Ok(Err(text.chars().filter(|c| !c.is_control()).take(REASON_CHARS_MAX).collect()))
        }
        Err(error @ AgentError::Refused { .. }) => Ok(Err(error.to_string())),
        Err(error) => Err(error),
    }
}

/// How much of a guest's error message goes into a warning.
const REASON_CHARS_MAX: usize = 200;

fn host_ms() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.as_millis()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::os::unix::net::UnixStream;

    use serde_json::Value;

    use super::*;
    use crate::guest::agent::Agent;

    /// Acts as the agent of a guest that has only BusyBox's `date`. Returns the times to which that set the clock.
    fn serve_as_busybox(mut stream: &UnixStream, mut lag_ms: i64) -> Vec<i64> {
        let mut set_to_ms = Vec::new();
        let mut exit_code = 0;
        for line in BufReader::new(stream).split(b'\n').map(Result::unwrap) {
            let Some(start) = line.iter().position(|byte| *byte == b'{') else { continue };
            let request: Value = serde_json::from_slice(&line[start..]).unwrap();
            let arguments = &request["arguments"];
            let response = match request["execute"].as_str().unwrap() {
                "guest-sync-delimited" => {
                    stream.write_all(&[0xff]).unwrap();
                    json!({ "return": arguments["id"] })
                }
                "guest-get-time" => json!({ "return": (host_ms() - lag_ms) * 1_000_000 }),
                "guest-exec" => {
                    exit_code = 127;
                    if arguments["arg"][1].as_str().unwrap().contains("date -u -s") {
                        let time_ms = arguments["arg"][3].as_str().unwrap().parse::<i64>().unwrap() * 1_000;
                        set_to_ms.push(time_ms);
                        lag_ms = host_ms() - time_ms;
                        exit_code = 0;
                    }
                    json!({ "return": { "pid": 1 } })
                }
                "guest-exec-status" => json!({ "return": { "exited": true, "exitcode": exit_code } }),
                _ => json!({ "error": { "class": "GenericError", "desc": "no hwclock" } }),
            };
            writeln!(stream, "{response}").unwrap();
        }
        set_to_ms
    }

    /// Regression: a guest with frequent pauses gets one step for each correction, and that step went to the beginning
    /// of the current second. The clock stayed up to a second behind.
    #[test]
    fn one_correction_with_whole_seconds_leaves_no_fraction_of_a_second() {
        let (host, guest) = UnixStream::pair().unwrap();
        let guest = std::thread::spawn(move || serve_as_busybox(&guest, 600_000));
        let agent = Agent::new(host);
        let clock = Clock::default();
        let lag = clock.measure(&mut agent.lock()).unwrap();
        let until_mid_second_ms = (1_500 - host_ms() % 1_000) % 1_000;
        std::thread::sleep(Duration::from_millis(until_mid_second_ms.unsigned_abs()));

        let began_ms = host_ms();
        clock.correct(&mut agent.lock(), lag, 1).unwrap();
        let ended_ms = host_ms();
        drop(agent);
        let set_to_ms = guest.join().unwrap();
        let allowed_ms = began_ms - CLOCK_LAG_MS..=ended_ms + CLOCK_LEAD_MS;
        assert!(allowed_ms.contains(set_to_ms.last().unwrap()), "{set_to_ms:?} in {allowed_ms:?}");
    }
}

//! A network namespace for one node, behind a link that can be throttled.

use std::process::Command;

use sustain_testkit::process::output;

use crate::Outcome;

/// The addresses of both ends, from the range reserved for benchmarks (RFC 2544).
pub(crate) const HERE: &str = "198.18.77.1";
pub(crate) const THERE: &str = "198.18.77.2";
/// The prefix of that range.
const BLOCK: &str = "198.18.";

/// The namespace and its link. Dropping it removes both.
pub(crate) struct SlowLink {
    namespace: String,
}

impl SlowLink {
    pub(crate) fn make() -> Outcome<Self> {
        if ip(&["-o", "address"])?.contains(BLOCK) || ip(&["route"])?.contains(BLOCK) {
            return Err(format!("{BLOCK}0.0 is in use").into());
        }
        let namespace = format!("bench{}", std::process::id());
        let link = Self { namespace: namespace.clone() };
        ip(&["netns", "add", &namespace])?;
        let (here, there) = (format!("{namespace}a"), format!("{namespace}b"));
        ip(&["link", "add", &here, "type", "veth", "peer", "name", &there, "netns", &namespace])?;
        ip(&["address", "add", &format!("{HERE}/30"), "dev", &here])?;
        ip(&["link", "set", &here, "up"])?;
        let inside = |args: &[&str]| output(link.inside("ip").args(args));
        inside(&["address", "add", &format!("{THERE}/30"), "dev", &there])?;
        inside(&["link", "set", &there, "up"])?;
        inside(&["link", "set", "lo", "up"])?;
        Ok(link)
    }

    /// A command that runs a program in the namespace.
    pub(crate) fn inside(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.namespace]).arg(program);
        command
    }

    /// Limits traffic from the namespace to 1 Mbit/s.
    pub(crate) fn slow_down(&self) -> Outcome<()> {
        let device = format!("{}b", self.namespace);
        let shape = ["root", "tbf", "rate", "1mbit", "burst", "16kb", "latency", "300ms"];
        output(self.inside("tc").args(["qdisc", "add", "dev", &device]).args(shape))?;
        Ok(())
    }

    /// Removes the limit.
    pub(crate) fn speed_up(&self) -> Outcome<()> {
        let device = format!("{}b", self.namespace);
        output(self.inside("tc").args(["qdisc", "del", "dev", &device, "root"]))?;
        Ok(())
    }
}

impl Drop for SlowLink {
    fn drop(&mut self) {
        // Deleting the namespace deletes its end of the veth pair, and with it the other end.
        let _ = ip(&["netns", "del", &self.namespace]);
    }
}

fn ip(args: &[&str]) -> Outcome<String> {
    Ok(output(Command::new("ip").args(args))?)
}

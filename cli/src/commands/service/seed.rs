//! Reads the contents of a cloud-init seed, and warns of those that will probably not work.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use sustain_base::error_chain;
use sustain_node::admin::access::Data;
use sustain_node::config::ServiceSettings;
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_node::routes::{self, Seed, SeedCall};
use sustain_proto::human::escaped;
use sustain_vmdriver::images::{SeedError, SshKeys, UserData};

use super::changed::SSH_PORT;
use super::cloud_config::CloudConfig;
use crate::client::Client;
use crate::output::Output;

/// The options of `service set` that replace the seed.
#[derive(Debug, Args)]
pub(super) struct SeedArgs {
    /// Restart with a new cloud-init seed that has this public key, or a file of them (can be repeated)
    ///
    /// The new seed has only what --ssh-key and --cloud-init name now. A stopped service is started.
    #[arg(long = "ssh-key", value_name = "FILE", conflicts_with = "no_restart")]
    ssh_keys: Vec<OsString>,

    /// Restart with a new cloud-init seed that has this user data
    #[arg(long, value_name = "FILE", conflicts_with = "no_restart")]
    cloud_init: Option<PathBuf>,
}

impl SeedArgs {
    /// Returns the request for the new seed, if one was given, after the daemon has checked it.
    pub(super) fn checked_call(
        &self,
        client: &Client,
        service: &ServiceSettings,
        timeout: Option<Duration>,
        output: &Output,
    ) -> Result<Option<SeedCall>, Failure> {
        let Some(seed) = read(service, &self.ssh_keys, self.cloud_init.as_deref(), output)? else {
            return Ok(None);
        };
        let timeout_ms = timeout.map(|timeout| u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX));
        let call = SeedCall { service: service.name.clone(), seed, timeout_ms, dry_run: true };
        client.post(routes::REPLACE_SEED, &call)?;
        Ok(Some(SeedCall { dry_run: false, ..call }))
    }
}

pub(super) fn failure(error: SeedError) -> Failure {
    Failure { hint: error.hint(), ..Failure::new(exit::USAGE, error_chain(&error)) }
}

/// Reads the files of the options, and prints a warning if one is due. Returns none if no option was given.
pub(super) fn read(
    service: &ServiceSettings,
    ssh_keys: &[OsString],
    user_data: Option<&Path>,
    output: &Output,
) -> Result<Option<Seed>, Failure> {
    if ssh_keys.is_empty() && user_data.is_none() {
        return Ok(None);
    }
    let mut keys = SshKeys::default();
    for key in ssh_keys {
        keys.add_argument(key).map_err(failure)?;
    }
    let user_data = user_data.map(UserData::read).transpose().map_err(failure)?;
    let user_data = user_data.map(|data| Data(data.bytes().to_vec()));
    let seed = Seed { instance: rand::random(), ssh_keys: keys.lines().to_vec(), user_data };
    if let Some(warning) = warning(service, &seed) {
        output.message(&format!("warning: {}", escaped(&warning)));
    }
    Ok(Some(seed))
}

fn warning(service: &ServiceSettings, seed: &Seed) -> Option<String> {
    let config = match seed.user_data.as_ref().map(|data| CloudConfig::parse(&data.0)).transpose() {
        Ok(config) => config,
        // The parser of cloud-init accepts a few things that YAML 1.2 forbids, so this is not an error.
        Err(why) => {
            return Some(format!("cloud-init will probably ignore the user data, or part of it: {why}"));
        }
    };
    if seed.ssh_keys.is_empty() {
        return None;
    }
    Some(format!("--ssh-key may let nobody log in: {}", login_obstacle(service, config.as_ref())?))
}

fn login_obstacle(service: &ServiceSettings, config: Option<&CloudConfig>) -> Option<&'static str> {
    let ssh = service.forwards.iter().find(|forward| forward.guest_port.get() == SSH_PORT);
    if ssh.is_some_and(|forward| service.uses_proxy_protocol(forward.guest_port)) {
        return Some("OpenSSH rejects the header that --proxy-protocol 22 sends");
    }
    match config {
        // User data may move the SSH server to another port, so it needs no forward to the usual one.
        Some(config) => config.key_obstacle(),
        None if ssh.is_none() && service.options.lan_mac.is_none() => {
            Some("no port leads to the guest's port 22; `service set --forward 2222:22` adds one")
        }
        None => None,
    }
}

#[cfg(test)]
mod tests {
    use sustain_node::config::ServiceConfig;

    use super::*;

    fn service(port: u16) -> ServiceSettings {
        let text = format!(
            "name = 'a'\nfirst-server = 'a'\nforwards = [{{ listen = '0.0.0.0:1', guest-port = {port} }}]"
        );
        toml::from_str::<ServiceConfig>(&text).unwrap().into()
    }

    #[test]
    fn ssh_keys_need_a_plain_forward() {
        assert!(login_obstacle(&service(80), None).unwrap().contains("--forward"));
        let mut service = service(22);
        assert_eq!(login_obstacle(&service, None), None);
        service.options.proxy_protocol.push(22.try_into().unwrap());
        assert!(login_obstacle(&service, None).unwrap().contains("--proxy-protocol"));
    }

    #[test]
    fn invalid_yaml_is_reported_even_without_keys() {
        let user_data = Some(Data(b"#cloud-config\npassword: secret: 1\n".to_vec()));
        let text = warning(&service(80), &Seed { instance: 0, ssh_keys: Vec::new(), user_data }).unwrap();
        assert!(text.contains("line 2") && !text.contains("secret"), "{text}");
    }
}

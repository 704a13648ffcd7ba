//! Three nodes, and an operator's machine with a project and a private registry. None of them can reach the Internet.

use std::fs::{self, File};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use sustain_testkit::outside::Outside;
use sustain_testkit::process::{Process, output, set_environment};

use crate::cluster::Cluster;
use crate::counter::has_current_voters;
use crate::support::PROGRAM;

pub(super) const NODES: u8 = 3;
pub(super) const PASSWORD: &str = "registry-password-7c1f";
const REGISTRY: &str = "127.0.0.1:5000";

/// The time allowed for each step, with an emulated guest.
pub(super) const TIMEOUT: Duration = Duration::from_secs(600);

const PREPARE: &str = r#"
ip link set lo up
cp -r "$SOURCE/../testdata/compose/project" .
ln -s "$TARGET/appliance" "$TARGET/compose-images" .
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=registry -addext subjectAltName=IP:127.0.0.1 \
    -keyout key.pem -out certificate.pem
perl -e 'print "operator:", crypt($ENV{PASSWORD}, q($2y$04$) . "e" x 22), "\n"' >passwords
printf '[storage]\ndriver = "vfs"\ngraphroot = "%s"\nrunroot = "%s"\n' "$PWD/images" "$PWD/images-run" >storage.conf
cat >registry.yml <<END
version: 0.1
storage: { filesystem: { rootdirectory: $PWD/registry } }
http: { addr: "$REGISTRY", tls: { certificate: certificate.pem, key: key.pem } }
auth: { htpasswd: { realm: test, path: passwords } }
END"#;

const PUSH: &str = r#"
for image in redis:1 webdis:1 webdis:2 webdis:3; do
    skopeo copy --dest-creds "operator:$PASSWORD" "docker-archive:compose-images/${image%:*}-${image#*:}.tar" \
        "docker://$REGISTRY/$image"
done"#;

pub(super) struct Bed {
    _registry: Process,
    pub(super) outside: Outside,
    pub(super) cluster: Cluster,
}

/// A command on the operator's machine, in that user's home directory.
fn command(outside: &Outside, home: &Path, program: &str) -> Command {
    let mut command = outside.command(program);
    command.env_clear().env("PATH", format!("{}/bin:{}", home.display(), std::env::var("PATH").unwrap()));
    set_environment(&mut command);
    command.current_dir(home).env("HOME", home).env("SSL_CERT_FILE", home.join("certificate.pem"));
    command.env("SUSTAIN_APPLIANCE_DIR", "appliance");
    command.env("CONTAINERS_STORAGE_CONF", home.join("storage.conf")).env("BUILDAH_ISOLATION", "chroot");
    command.env("DOCKER_HOST", format!("unix://{}", home.join("docker.sock").display()));
    command
}

fn shell(outside: &Outside, home: &Path, text: &str) -> Command {
    let mut shell = command(outside, home, "sh");
    shell
        .env("SOURCE", env!("CARGO_MANIFEST_DIR"))
        .env("TARGET", Path::new(PROGRAM).ancestors().nth(2).unwrap());
    shell.env("PASSWORD", PASSWORD).env("REGISTRY", REGISTRY).args(["-ec", text]);
    shell
}

impl Bed {
    pub(super) fn new() -> Self {
        Self::with_settings("")
    }

    /// Adds these lines to the configuration of each node.
    pub(super) fn with_settings(settings: &str) -> Self {
        let cluster = Cluster::planned_in_network(&std::env::temp_dir(), NODES).unwrap();
        let outside = Outside::beside(cluster.network(), NODES).unwrap();
        let home = cluster.directory();
        output(&mut shell(&outside, home, PREPARE)).unwrap();
        let mut serve = command(&outside, home, "docker-registry");
        let registry =
            Process::start_logged(serve.args(["serve", "registry.yml"]), &home.join("registry.log")).unwrap();
        cluster.wait("the registry", || outside.at(|| TcpStream::connect(REGISTRY).ok()));
        output(&mut shell(&outside, home, PUSH)).unwrap();
        let mut bed = Self { _registry: registry, outside, cluster };
        for node in 0..NODES {
            let config = bed.cluster.config(node.into());
            let text = fs::read_to_string(&config).unwrap();
            fs::write(
                config,
                format!("service-address = \"::\"\nhttp = \"0.0.0.0:7480\"\n{settings}\n{text}"),
            )
            .unwrap();
            bed.start(node);
        }
        bed.cluster.wait_for_peers(0);
        bed
    }

    /// Starts a node. Its log continues.
    pub(super) fn start(&mut self, node: u8) {
        let log = self.cluster.config(node.into()).with_file_name("log");
        let log = File::options().create(true).append(true).open(log).unwrap();
        let command = self.cluster.command(node, PROGRAM.as_ref());
        self.cluster.try_spawn_with(node, command, log).unwrap();
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.cluster.directory().join(name)
    }

    /// A script on the operator's machine.
    pub(super) fn shell(&self, text: &str) -> Command {
        shell(&self.outside, self.cluster.directory(), text)
    }

    pub(super) fn script(&self, text: &str) -> String {
        output(&mut self.shell(text)).unwrap()
    }

    /// Gives the operator the registry's password.
    pub(super) fn log_in(&self) {
        self.script(r#"skopeo login --authfile .docker/config.json -u operator -p "$PASSWORD" "$REGISTRY""#);
    }

    pub(super) fn write_env(&self, webdis_tag: u32, site_port: u16) {
        let text =
            format!("REGISTRY={REGISTRY}\nWEBDIS_TAG={webdis_tag}\nSITE_PORT={site_port}\nTOKEN='a $b'\n");
        fs::write(self.path("project/.env"), text).unwrap();
    }

    /// The `snapctl` command with these words, for a node.
    pub(super) fn snapctl(&self, node: u8, words: &str) -> Command {
        let mut snapctl = command(&self.outside, self.cluster.directory(), PROGRAM);
        snapctl.arg("--config").arg(self.cluster.config(node.into())).args(shlex::split(words).unwrap());
        snapctl
    }

    /// Runs `snapctl` on a standby.
    pub(super) fn run(&self, words: &str) -> String {
        let printed = output(&mut self.snapctl(self.standby(), words));
        printed.unwrap_or_else(|error| panic!("{error}\n{}", self.cluster.logs()))
    }

    pub(super) fn until<T>(&self, what: &str, mut get: impl FnMut() -> Option<T>) -> T {
        self.cluster.wait_up_to(TIMEOUT, what, || {
            // Faster polling would take CPU time from the guest.
            std::thread::sleep(Duration::from_millis(200));
            get()
        })
    }

    pub(super) fn state(&self, node: u8) -> Value {
        self.cluster
            .admin(node.into(), "/v1/status")
            .map_or(Value::Null, |status| status["services"][0].clone())
    }

    pub(super) fn primary(&self) -> u8 {
        self.until("a primary", || (0..NODES).find(|node| self.state(*node)["role"] == "server"))
    }

    pub(super) fn standby(&self) -> u8 {
        (self.primary() + 1) % NODES
    }

    pub(super) fn wait_until_protected(&self) {
        let state = || Some(self.state(self.primary()));
        self.until("current voters", || has_current_voters(NODES.into(), state).then_some(()));
    }

    /// Kills the primary, and starts it again once it has a successor.
    pub(super) fn kill(&mut self, primary: u8) {
        self.cluster.kill(primary.into());
        self.primary();
        self.start(primary);
    }
}

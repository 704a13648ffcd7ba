//! A real S3 server: SeaweedFS in a network namespace. `dev/scripts/setup-seaweedfs` installs it.

use std::fs::{self, File};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};

use crate::cluster::try_wait;
use crate::network::Network;
use crate::process::{Process, bound};

/// The ID of the access key that may do everything with objects.
pub const KEY_ID: &str = "TESTKEYID";
/// The secret of every key.
pub const SECRET: &str = "test/secret+key";
/// The server's only bucket.
pub const BUCKET: &str = "backups";

const TIMEOUT: Duration = Duration::from_secs(120);
const S3_PORT: u16 = 8333;
const FILER_PORT: u16 = 8888;

const OBJECT_LOCK: &str = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule>\
    <DefaultRetention><Mode>COMPLIANCE</Mode><Days>30</Days></DefaultRetention></Rule></ObjectLockConfiguration>";

/// The server has sockets with fixed names in /tmp, so it gets its own. The program may itself be in /tmp.
const WITH_OWN_TMP: &str = r#"exec 3< "$0"; mount --bind . /tmp && exec /proc/self/fd/3 "$@""#;

/// A running server. The calling thread must be in a namespace of the same network.
pub struct Seaweed {
    process: Option<Process>,
    server: Command,
    address: SocketAddr,
    directory: tempfile::TempDir,
}

fn program() -> PathBuf {
    let Some(path) = std::env::var_os("SUSTAIN_WEED") else {
        panic!("SUSTAIN_WEED is unset: use `make test-archive`")
    };
    path.into()
}

/// Writes the server's identities and policies, and a file of credentials for each key.
fn write_users(directory: &Path, files: &[PathBuf]) {
    let identity = |user: &str| {
        let credentials = format!("AWS_ACCESS_KEY_ID={user}\nAWS_SECRET_ACCESS_KEY={SECRET}\n");
        fs::write(directory.join(format!("{user}.credentials")), credentials).unwrap();
        json!({ "name": user, "credentials": [{ "accessKey": user, "secretKey": SECRET }] })
    };
    let mut identities = vec![identity(KEY_ID)];
    identities[0]["actions"] =
        if files.is_empty() { json!(["Read", "Write", "List"]) } else { json!(["Admin"]) };
    let mut policies = Vec::new();
    for file in files {
        let user = file.file_stem().unwrap().to_str().unwrap();
        let document: Value = fs::read_to_string(file).unwrap().parse().unwrap();
        policies.push(json!({ "name": user, "document": document }));
        identities.push(identity(user));
        identities.last_mut().unwrap()["policyNames"] = json!([user]);
    }
    fs::write(directory.join("s3.json"), json!({ "identities": identities }).to_string()).unwrap();
    fs::write(directory.join("iam.json"), json!({ "policies": policies }).to_string()).unwrap();
}

impl Seaweed {
    /// Starts the server on one of the network's hosts, and waits until its bucket takes data.
    pub fn start(network: &Network, host: u8) -> Self {
        let seaweed = Self::launch(network, host, &[]);
        seaweed.shell(&format!("s3.bucket.create -name {BUCKET}"));
        seaweed.wait("a writable bucket", || seaweed.put("ready", &[0; 4_096]));
        seaweed
    }

    /// Starts a server whose bucket has Object Lock for 30 days. Each file `USER.json` in the directory `policies` is
    /// the policy of a further key with that ID.
    pub fn start_locked(network: &Network, host: u8, policies: &Path) -> Self {
        let files: Vec<PathBuf> =
            fs::read_dir(policies).unwrap().map(|entry| entry.unwrap().path()).collect();
        let seaweed = Self::launch(network, host, &files);
        seaweed.wait("a bucket", || seaweed.request(KEY_ID, "PUT", "", "").0 == 200);
        let (status, text) = seaweed.request(KEY_ID, "PUT", "?object-lock=", OBJECT_LOCK);
        assert_eq!(status, 200, "{text}");
        seaweed.wait("a writable bucket", || seaweed.request(KEY_ID, "PUT", "/ready", "ready").0 == 200);
        seaweed
    }

    fn launch(network: &Network, host: u8, policies: &[PathBuf]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        write_users(directory.path(), policies);
        let address = SocketAddr::from((network.address(host), S3_PORT));
        // `ip netns exec` also enters a new mount namespace.
        let inside = network.command(host, Path::new("sh"));
        let mut server = bound(inside.get_program());
        server
            .args(inside.get_args())
            .args(["-c", WITH_OWN_TMP])
            .arg(program())
            .current_dir(directory.path());
        server.args(["server", "-dir=/tmp", "-master.peers=none", "-master.telemetry=false"]);
        server.args(["-volume.max=50", "-volume.minFreeSpace=0", "-s3", "-s3.config=/tmp/s3.json"]);
        server.arg(format!("-ip={}", address.ip())).env("TMPDIR", "/tmp");
        if !policies.is_empty() {
            server.arg("-s3.iam.config=/tmp/iam.json");
        }
        let mut seaweed = Self { process: None, server, address, directory };
        seaweed.restart();
        seaweed
    }

    /// Kills the server if it runs, and starts it with the same data.
    pub fn restart(&mut self) {
        self.process = None;
        self.process =
            Some(Process::start_logged(&mut self.server, &self.directory.path().join("log")).unwrap());
        self.wait("the S3 port", || TcpStream::connect(self.address).is_ok());
    }

    /// The address of the S3 API.
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// The options by which `snapctl` reaches the server, or a proxy for it at this address.
    pub fn options(&self, address: SocketAddr) -> [String; 2] {
        self.options_of(KEY_ID, address)
    }

    /// The options by which `snapctl` reaches the server at this address with the key that has this ID.
    pub fn options_of(&self, user: &str, address: SocketAddr) -> [String; 2] {
        let credentials = self.directory.path().join(format!("{user}.credentials"));
        [format!("--endpoint=http://{address}"), format!("--credentials={}", credentials.display())]
    }

    /// Sends a signed request for a path in the bucket, and returns the status and the body of the response.
    pub fn request(&self, user: &str, method: &str, path: &str, body: &str) -> (u16, String) {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--noproxy", "*", "--max-time", "60", "--write-out", "%{http_code}"]);
        curl.args(["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", &format!("{user}:{SECRET}")]);
        curl.args(["--header", "x-amz-content-sha256:UNSIGNED-PAYLOAD", "--request", method]);
        if path.is_empty() {
            curl.args(["--header", "x-amz-bucket-object-lock-enabled:true"]);
        } else if !body.is_empty() {
            curl.args(["--header", "content-type:application/xml", "--data-raw", body]);
        }
        let output = curl.arg(format!("http://{}/{BUCKET}{path}", self.address)).output().unwrap();
        let mut text = String::from_utf8(output.stdout).unwrap();
        (text.split_off(text.len() - 3).parse().unwrap(), text)
    }

    /// Writes an object through the server's own API, and returns whether that has succeeded.
    pub fn put(&self, name: &str, contents: &[u8]) -> bool {
        let config = ureq::Agent::config_builder().proxy(None).timeout_global(Some(TIMEOUT)).build();
        let url = format!("http://{}:{FILER_PORT}/buckets/{BUCKET}/{name}", self.address.ip());
        config.new_agent().put(url).send(contents).is_ok()
    }

    /// Sets the bucket's quota below or above its size, and waits until that has taken effect.
    pub fn set_full(&self, is_full: bool) {
        let megabytes = if is_full { 1 } else { 100_000 };
        self.shell(&format!("s3.bucket.quota -name {BUCKET} -op set -sizeMB {megabytes}"));
        self.wait("the quota", || {
            self.shell("s3.bucket.quota.enforce -apply");
            self.put("ready", &[0; 4_096]) != is_full
        });
    }

    fn shell(&self, line: &str) {
        let script = self.directory.path().join("script");
        fs::write(&script, format!("{line}\n")).unwrap();
        let mut shell = Command::new("timeout");
        shell.arg("60").arg(program()).args(["shell", "-master", &format!("{}:9333", self.address.ip())]);
        let output =
            shell.env("TMPDIR", self.directory.path()).stdin(File::open(script).unwrap()).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
    }

    fn wait(&self, what: &str, is_done: impl Fn() -> bool) {
        if let Err(error) = try_wait(TIMEOUT, what, || is_done().then_some(())) {
            panic!("{error}\n{}", fs::read_to_string(self.directory.path().join("log")).unwrap());
        }
    }
}

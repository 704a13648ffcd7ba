//! Drives headless Chromium through the DevTools protocol on a pipe: JSON messages that each end with a NUL, on its
//! descriptors 3 and 4.

use std::cell::{Cell, RefCell};
use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use base64::Engine;
use serde_json::{Value, json};
use sustain_testkit::cluster::try_wait;

const TIMEOUT: Duration = Duration::from_secs(90);

/// These keep Chromium from contacting anything but loopback addresses.
const FLAGS: [&str; 10] = [
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.*",
    "--remote-debugging-pipe",
];

/// The name, width and height of each screen.
const SCREENS: [(&str, u32, u32); 2] = [("desktop", 1_200, 800), ("phone", 360, 740)];

/// Evaluates to the elements that reach beyond the window, or whose text reaches beyond them.
const OVERFLOWING: &str =
    "[...document.querySelectorAll('html, body, body :not(svg, svg *, .unseen, .y, .y *)')]
    .filter((e) => e.getBoundingClientRect().right > document.documentElement.clientWidth + 0.5
        || e.scrollWidth > e.clientWidth + 1 && e.clientWidth > 0)
    .map((e) => e.tagName + '.' + e.className)";

pub(super) struct Browser {
    process: Child,
    messages: Receiver<Value>,
    last_id: Cell<u64>,
    /// Uncaught exceptions, dialogs, policy violations and other errors of all tabs.
    errors: RefCell<Vec<Value>>,
    profile: tempfile::TempDir,
}

/// A page in a window of its own, so that its timers are not throttled.
pub(super) struct Tab<'a> {
    browser: &'a Browser,
    session: Value,
}

impl Browser {
    /// Starts `chromium` from the `PATH`, or the program that `SUSTAIN_CHROMIUM` names.
    pub(super) fn start() -> Self {
        let profile = tempfile::tempdir().unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", r#"exec "${SUSTAIN_CHROMIUM:-chromium}" "$@" 3<&0 4>&1 </dev/null >&2"#, "sh"]);
        command.args(FLAGS).arg(format!("--user-data-dir={}", profile.path().display()));
        // Chromium refuses to start its sandbox as root.
        command.args(rustix::process::geteuid().is_root().then_some("--no-sandbox"));
        let log = std::fs::File::create(profile.path().join("log")).unwrap();
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(log).spawn().unwrap();
        let ((sender, messages), output) = (sync_channel(1_024), process.stdout.take().unwrap());
        std::thread::spawn(move || {
            let mut all = BufReader::new(output).split(0).map_while(Result::ok);
            all.try_for_each(|message| sender.send(serde_json::from_slice(&message).unwrap()))
        });
        Self { process, messages, last_id: Cell::new(0), errors: RefCell::default(), profile }
    }

    fn call(&self, session: Option<&Value>, method: &str, params: Value) -> Value {
        let id = self.last_id.replace(self.last_id.get() + 1);
        let mut request = json!({ "id": id, "method": method, "params": params });
        if let Some(session) = session {
            request["sessionId"] = session.clone();
        }
        // If Chromium has exited, its log explains the missing answer.
        let _ = self.process.stdin.as_ref().unwrap().write_all(format!("{request}\0").as_bytes());
        loop {
            let mut message = self.messages.recv_timeout(TIMEOUT).unwrap_or_else(|error| {
                panic!(
                    "{method}: {error}\n{}",
                    std::fs::read_to_string(self.profile.path().join("log")).unwrap()
                )
            });
            if message["id"] == id {
                assert!(message["error"].is_null(), "{method}: {message}");
                return message["result"].take();
            }
            if is_error(&message) {
                self.errors.borrow_mut().push(message);
            }
        }
    }

    pub(super) fn open(&self, address: SocketAddr) -> Tab<'_> {
        let target =
            self.call(None, "Target.createTarget", json!({ "url": "about:blank", "newWindow": true }));
        let attach = json!({ "targetId": target["targetId"], "flatten": true });
        let tab = Tab {
            browser: self,
            session: self.call(None, "Target.attachToTarget", attach)["sessionId"].take(),
        };
        for method in ["Page.enable", "Runtime.enable", "Log.enable"] {
            tab.call(method, json!({}));
        }
        tab.call("Page.navigate", json!({ "url": format!("http://{address}/") }));
        tab
    }
}

/// A failed poll is no error of the page: the tests stop nodes.
fn is_error(message: &Value) -> bool {
    let entry = &message["params"]["entry"];
    match message["method"].as_str() {
        Some("Runtime.exceptionThrown" | "Page.javascriptDialogOpening") => true,
        Some("Log.entryAdded") => {
            let is_poll = entry["url"].as_str().is_some_and(|url| url.contains("/page/data?"));
            entry["level"] == "error" && !(entry["source"] == "network" && is_poll)
        }
        _ => false,
    }
}

impl Drop for Browser {
    /// Chromium exits, with all its processes, when the pipe closes.
    fn drop(&mut self) {
        drop(self.process.stdin.take());
        let _ =
            try_wait(Duration::from_secs(20), "Chromium's exit", || self.process.try_wait().ok().flatten());
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Tab<'_> {
    fn call(&self, method: &str, params: Value) -> Value {
        self.browser.call(Some(&self.session), method, params)
    }

    pub(super) fn evaluate(&self, expression: &str) -> Value {
        let mut answer =
            self.call("Runtime.evaluate", json!({ "expression": expression, "returnByValue": true }));
        assert!(answer["exceptionDetails"].is_null(), "{expression}: {answer}");
        answer["result"]["value"].take()
    }

    /// The rendered text of the first element that matches, with all white space as single spaces.
    pub(super) fn text(&self, selector: &str) -> String {
        let text = self.evaluate(&format!("document.querySelector({})?.innerText ?? ''", json!(selector)));
        text.as_str().unwrap().split_whitespace().collect::<Vec<_>>().join(" ")
    }

    /// Waits until the text of the first element that matches contains all of `parts`.
    pub(super) fn expect(&self, selector: &str, parts: &[&str]) {
        let has_all =
            || Some(self.text(selector)).filter(|text| parts.iter().all(|part| text.contains(part)));
        if let Err(error) = try_wait(TIMEOUT, &format!("{parts:?} in {selector}"), has_all) {
            panic!(
                "{error}\nthe page shows: {}\nerrors: {:?}",
                self.text("body"),
                self.browser.errors.borrow()
            );
        }
    }

    /// Checks the layout on each screen, saves light and dark screenshots, and checks that there was no error so far.
    pub(super) fn inspect(&self, name: &str) {
        let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join("status-page");
        std::fs::create_dir_all(&directory).unwrap();
        for (screen, width, height) in SCREENS {
            let is_phone = screen == "phone";
            let metrics =
                json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": is_phone });
            self.call("Emulation.setDeviceMetricsOverride", metrics);
            assert_eq!(
                self.evaluate("document.documentElement.clientWidth <= innerWidth && innerWidth"),
                width
            );
            assert_eq!(self.evaluate(OVERFLOWING), json!([]), "{name} overflows on the {screen}");
            let answer = self.evaluate("document.querySelector('h1').getBoundingClientRect().bottom");
            assert!(answer.as_f64().unwrap() < f64::from(height) / 2.0, "{name}: the answer must come first");
            for scheme in ["light", "dark"] {
                let features = json!([{ "name": "prefers-color-scheme", "value": scheme }]);
                self.call("Emulation.setEmulatedMedia", json!({ "features": features }));
                let height = self.evaluate("document.body.scrollHeight");
                let clip = json!({ "x": 0, "y": 0, "width": width, "height": height, "scale": 1 });
                let shot = self
                    .call("Page.captureScreenshot", json!({ "clip": clip, "captureBeyondViewport": true }));
                let png =
                    base64::engine::general_purpose::STANDARD.decode(shot["data"].as_str().unwrap()).unwrap();
                std::fs::write(directory.join(format!("{name}-{screen}-{scheme}.png")), png).unwrap();
            }
        }
        assert_eq!(*self.browser.errors.borrow(), Vec::<Value>::new());
    }
}

//! A real browser for the tests of the pages.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tenure_lab::patience::HANG;

/// Returns a script that is true if the page shows a text.
pub(crate) fn shows(text: &str) -> String {
    format!("document.body?.innerText.includes({text:?})")
}

/// Headless Chromium, driven by its DevTools protocol through a pipe.
pub(crate) struct Browser {
    child: Child,
    to: Option<ChildStdin>,
    from: BufReader<ChildStdout>,
    session: Option<Value>,
    last_id: u64,
    /// The URLs of all requests.
    pub(crate) urls: Vec<String>,
    /// Errors of the page.
    pub(crate) errors: Vec<String>,
    _profile: tempfile::TempDir,
}

impl Browser {
    pub(crate) fn start() -> Browser {
        let profile = tempfile::TempDir::new().unwrap();
        // Chromium reads from descriptor 3 and writes to descriptor 4. No host name resolves, so that it reaches only
        // the service.
        let script = "exec chromium --headless --no-sandbox --disable-gpu --no-first-run --remote-debugging-pipe \
                      --disable-background-networking \"$@\" 3<&0 4>&1 </dev/null >&2";
        let mut shell = Command::new("timeout");
        shell.args([&(3 * HANG.as_secs()).to_string(), "sh", "-c", script, "sh"]);
        shell.arg("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1");
        shell.arg(format!("--user-data-dir={}", profile.path().display()));
        let mut child =
            shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let to = child.stdin.take();
        let from = BufReader::new(child.stdout.take().unwrap());
        let mut browser = Browser {
            child,
            to,
            from,
            session: None,
            last_id: 0,
            urls: Vec::new(),
            errors: Vec::new(),
            _profile: profile,
        };
        let page = browser.call("Target.createTarget", json!({ "url": "about:blank" }))["targetId"].clone();
        let attached = browser.call("Target.attachToTarget", json!({ "targetId": page, "flatten": true }));
        browser.session = Some(attached["sessionId"].clone());
        for domain in ["Page.enable", "Network.enable", "Log.enable", "Runtime.enable"] {
            browser.call(domain, json!({}));
        }
        browser
    }

    /// Sends a command, and returns its result.
    pub(crate) fn call(&mut self, method: &str, params: Value) -> Value {
        self.last_id += 1;
        let mut message = json!({ "id": self.last_id, "method": method, "params": params });
        if let Some(session) = &self.session {
            message["sessionId"] = session.clone();
        }
        self.to.as_mut().unwrap().write_all(format!("{message}\0").as_bytes()).unwrap();
        loop {
            let mut received = Vec::new();
            self.from.read_until(0, &mut received).unwrap();
            let received: Value =
                serde_json::from_slice(received.strip_suffix(&[0]).expect("the browser ended")).unwrap();
            let about = &received["params"];
            match received["method"].as_str() {
                Some("Network.requestWillBeSent") => {
                    self.urls.push(about["request"]["url"].as_str().unwrap().to_owned());
                }
                Some("Runtime.exceptionThrown") => self.errors.push(about.to_string()),
                // Network errors are expected: the test provokes 401s and an outage.
                Some("Log.entryAdded")
                    if about["entry"]["level"] == "error" && about["entry"]["source"] != "network" =>
                {
                    self.errors.push(about.to_string());
                }
                _ => {}
            }
            if received["id"] == self.last_id {
                assert!(received["error"].is_null(), "{method}: {received}");
                return received["result"].clone();
            }
        }
    }

    /// Evaluates a script.
    pub(crate) fn evaluate(&mut self, script: &str) -> Value {
        let answer = self.call("Runtime.evaluate", json!({ "expression": script, "returnByValue": true }));
        answer["result"]["value"].clone()
    }

    pub(crate) fn until(&mut self, what: &str, script: &str) {
        let started = Instant::now();
        while self.evaluate(script) != true {
            let page = self.evaluate("document.body.innerText");
            assert!(started.elapsed() < HANG, "timed out waiting until {what}. The page reads: {page}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Clicks a button as soon as it is visible and enabled.
    pub(crate) fn click(&mut self, id: &str) {
        let button = format!("document.querySelector('#{id}:enabled')");
        self.until(
            &format!("{id} can be clicked"),
            &format!("{button}?.checkVisibility() && !{button}.click()"),
        );
    }

    /// Types a text over the selection, and presses Enter.
    pub(crate) fn submit(&mut self, text: &str) {
        self.call("Input.insertText", json!({ "text": text }));
        for (kind, text) in [("keyDown", "\r"), ("keyUp", "")] {
            let key = json!({ "type": kind, "key": "Enter", "code": "Enter", "windowsVirtualKeyCode": 13, "text": text });
            self.call("Input.dispatchKeyEvent", key);
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Chromium exits when its pipe is closed.
        self.to = None;
        let _ = self.child.wait();
    }
}

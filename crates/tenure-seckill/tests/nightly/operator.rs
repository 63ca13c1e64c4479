//! The operator's page, in a browser.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tenure_testkit::patience::HANG;

use crate::support::Database;
use crate::support::served::{Served, by};

#[test]
fn the_page_shows_what_is_sold_to_who_has_the_key() {
    let database = Database::sqlite();
    let served = Served::guarded(&database.url(), &[]);
    served.open(3);
    let buy = |buyer: &str| served.buy_of("s", &[("tea", 2)], &by(buyer)).unwrap().0;

    let mut browser = Browser::start();
    // A small screen, in the dark.
    let screen = json!({ "width": 360, "height": 640, "deviceScaleFactor": 1, "mobile": false });
    browser.call("Emulation.setDeviceMetricsOverride", screen);
    let dark = json!({ "features": [{ "name": "prefers-color-scheme", "value": "dark" }] });
    browser.call("Emulation.setEmulatedMedia", dark);
    browser.call("Page.navigate", json!({ "url": format!("{}/operator", served.url) }));
    browser.until("the key is asked for", "document.activeElement.id === 'key'");
    browser.types("wrong");
    browser.until("a wrong key is refused", "document.body.innerText.includes('not the operator')");
    assert_eq!(browser.look("document.getElementById('shown').hidden"), true);
    browser.types("boss");
    browser.until("what is left and sold is shown", &row("tea", "3", "0"));
    browser.until("the books are judged", "document.body.innerText.includes('The books are right')");

    assert_eq!((buy("ann"), buy("bob")), (201, 409));
    browser.until("an order changes the numbers", &row("tea", "1", "2"));
    browser.until("who was refused is counted", &row("cache", "1", ""));
    let (width, colour) = ("document.documentElement.scrollWidth", "getComputedStyle(document.body).color");
    assert_eq!(browser.look(&format!("{width} <= 360")), true, "it is wider than the screen");
    assert_eq!(browser.look(colour), "rgb(255, 255, 255)", "it ignores the dark scheme");

    let home = served.url.clone();
    drop(served);
    browser.until("the page reports the outage", "document.body.innerText.includes('does not answer')");
    assert_eq!(browser.look(&row("tea", "1", "2")), true, "what was known stays");
    for url in &browser.urls {
        assert!(url.starts_with(&home) && !url.contains("boss") && !url.contains("wrong"), "{url}");
    }
    assert_eq!(browser.complaints, [""; 0], "its own policy hinders it, or its script is wrong");
}

/// Whether a row of some table reads so.
fn row(name: &str, first: &str, second: &str) -> String {
    let cells = [name, first, second].join("|");
    format!(
        "[...document.querySelectorAll('tbody tr')].some(row => \
         [...row.cells, ''].slice(0, 3).map(cell => cell.textContent ?? '').join('|') === '{cells}')"
    )
}

/// Headless Chromium, driven by its DevTools protocol through a pipe.
struct Browser {
    child: Child,
    to: Option<ChildStdin>,
    from: BufReader<ChildStdout>,
    session: Option<Value>,
    last_id: u64,
    /// The URLs of all requests.
    urls: Vec<String>,
    /// Errors of the page.
    complaints: Vec<String>,
    _profile: tempfile::TempDir,
}

impl Browser {
    fn start() -> Browser {
        let profile = tempfile::TempDir::new().unwrap();
        // Chromium reads from 3 and writes to 4. No host name resolves, so that it reaches only the service.
        let script = "exec chromium --headless --no-sandbox --disable-gpu --no-first-run --remote-debugging-pipe \
                      --disable-background-networking \"$@\" 3<&0 4>&1 </dev/null >&2";
        let mut shell = Command::new("timeout");
        shell.args([&(3 * HANG.as_secs()).to_string(), "sh", "-c", script, "sh"]);
        shell.arg("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1");
        shell.arg(format!("--user-data-dir={}", profile.path().display()));
        let mut child =
            shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let (to, from) = (child.stdin.take(), BufReader::new(child.stdout.take().unwrap()));
        let (urls, complaints) = Default::default();
        let mut browser =
            Browser { child, to, from, session: None, last_id: 0, urls, complaints, _profile: profile };
        let page = browser.call("Target.createTarget", json!({ "url": "about:blank" }))["targetId"].clone();
        let attached = browser.call("Target.attachToTarget", json!({ "targetId": page, "flatten": true }));
        browser.session = Some(attached["sessionId"].clone());
        for domain in ["Page.enable", "Network.enable", "Log.enable", "Runtime.enable"] {
            browser.call(domain, json!({}));
        }
        browser
    }

    /// Sends a command, and returns its result.
    fn call(&mut self, method: &str, params: Value) -> Value {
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
                Some("Runtime.exceptionThrown") => self.complaints.push(about.to_string()),
                // Network errors are expected: the test provokes 401s and an outage.
                Some("Log.entryAdded")
                    if about["entry"]["level"] == "error" && about["entry"]["source"] != "network" =>
                {
                    self.complaints.push(about.to_string());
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
    fn look(&mut self, script: &str) -> Value {
        let answer = self.call("Runtime.evaluate", json!({ "expression": script, "returnByValue": true }));
        answer["result"]["value"].clone()
    }

    fn until(&mut self, what: &str, script: &str) {
        let begun = Instant::now();
        while self.look(script) != true {
            let page = self.look("document.body.innerText");
            assert!(begun.elapsed() < HANG, "in vain: {what}. The page reads: {page}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Text in place of what is selected, and the enter key.
    fn types(&mut self, text: &str) {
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

//! Drives headless Chromium through the pipe of its DevTools protocol.

use cluster_tests::process::{Node, freeze_interfaces, leave_out, wait_until};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::sync::RwLockWriteGuard;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(90);

pub struct Browser {
    process: Child,
    messages: Receiver<Value>,
    last_id: u64,
    session: Option<String>,
    /// Uncaught exceptions, and violations of the Content-Security-Policy.
    problems: Vec<Value>,
    _profile: tempfile::TempDir,
    _interfaces: RwLockWriteGuard<'static, ()>,
}

impl Browser {
    /// Opens a node's dashboard. `None` if there is no browser here.
    pub fn open(node: &Node) -> Option<Self> {
        if Command::new("chromium").arg("--version").output().is_err() {
            leave_out("there is no chromium");
            return None;
        }
        let (_interfaces, profile) = (freeze_interfaces(), tempfile::tempdir().unwrap());
        // It reads from descriptor 3, writes to 4, and exits when they close.
        let mut process = Command::new("sh")
            .args(["-c", "exec chromium \"$@\" 3<&0 4>&1 </dev/null >/dev/null 2>&1", "sh", "--remote-debugging-pipe"])
            .args(["--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-dev-shm-usage"])
            .args(["--disable-background-networking", "--disable-component-update", "--disable-sync", "--no-sandbox"])
            .arg(format!("--user-data-dir={}", profile.path().display()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let (output, (sender, messages)) = (BufReader::new(process.stdout.take().unwrap()), channel());
        std::thread::spawn(move || {
            let mut parsed = output.split(0).map_while(|message| serde_json::from_slice(&message.ok()?).ok());
            let _ = parsed.try_for_each(|message| sender.send(message));
        });
        let mut browser =
            Self { process, messages, last_id: 0, session: None, problems: vec![], _profile: profile, _interfaces };
        let target = browser.call("Target.createTarget", json!({ "url": "about:blank" }));
        let attached =
            browser.call("Target.attachToTarget", json!({ "targetId": target["targetId"], "flatten": true }));
        browser.session = attached["sessionId"].as_str().map(str::to_owned);
        browser.call("Runtime.enable", json!({}));
        browser.call("Log.enable", json!({}));
        browser.call("Page.navigate", json!({ "url": format!("http://127.0.0.1:{}/", node.ports().http) }));
        browser.until("document.readyState === 'complete' && location.protocol === 'http:'");
        Some(browser)
    }

    fn call(&mut self, method: &str, params: Value) -> Value {
        self.last_id += 1;
        let mut request = json!({ "id": self.last_id, "method": method, "params": params });
        if let Some(session) = &self.session {
            request["sessionId"] = json!(session);
        }
        self.process.stdin.as_mut().unwrap().write_all(format!("{request}\0").as_bytes()).unwrap();
        loop {
            let mut message = self.messages.recv_timeout(PATIENCE).expect("chromium answers");
            if message["id"] == self.last_id {
                return message["result"].take();
            }
            if message["method"] == "Runtime.exceptionThrown" || message["params"]["entry"]["source"] == "security" {
                self.problems.push(message);
            }
        }
    }

    /// The value of a JavaScript expression; null if it throws.
    pub fn evaluate(&mut self, expression: &str) -> Value {
        let mut answer = self.call("Runtime.evaluate", json!({ "expression": expression, "returnByValue": true }));
        assert!(self.problems.is_empty(), "{:#?}", self.problems);
        answer["result"]["value"].take()
    }

    /// Waits until a JavaScript expression is true.
    pub fn until(&mut self, condition: &str) {
        wait_until(condition, PATIENCE, || match self.evaluate(condition) {
            Value::Bool(true) => Ok(()),
            _ => Err(self.evaluate("document.body.innerText")),
        });
    }

    /// The text that a user sees in the visible elements that match a CSS selector.
    pub fn text(&mut self, selector: &str) -> String {
        let texts = format!("{}.map((one) => one.innerText).join('\\n')", visible(selector));
        self.evaluate(&texts).as_str().unwrap_or_default().to_owned()
    }

    /// Waits until that text contains `wanted`, and returns it.
    pub fn sees(&mut self, selector: &str, wanted: &str) -> String {
        let found = wait_until(&format!("{wanted:?} in {selector}"), PATIENCE, || {
            let text = self.text(selector);
            if text.contains(wanted) { Ok(text) } else { Err(self.text("body")) }
        });
        found.0
    }

    /// Clicks the visible button or link with this text, once there is one.
    pub fn click(&mut self, label: &str) {
        let within = "(one) => one.closest('dialog') === document.querySelector('dialog[open]')";
        let all = format!("{}.filter({within})", visible("a, button:enabled"));
        self.until(&format!("{all}.find((one) => one.textContent === {}).click() ?? true", json!(label)));
    }

    /// Replaces the text of a field, and presses Enter.
    pub fn enter(&mut self, selector: &str, text: &str) {
        self.fill(selector, text);
        self.call("Input.dispatchKeyEvent", json!({ "type": "keyDown", "key": "Enter", "text": "\r" }));
    }

    pub fn fill(&mut self, selector: &str, text: &str) {
        let field = format!("{}[0]", visible(selector));
        self.until(&format!("{field}.focus(), {field}.value = {}, true", json!(text)));
    }
}

fn visible(selector: &str) -> String {
    format!("[...document.querySelectorAll({})].filter((one) => one.checkVisibility())", json!(selector))
}

impl Drop for Browser {
    fn drop(&mut self) {
        drop(self.process.stdin.take());
        // Its output ends when it exits.
        while self.messages.recv_timeout(Duration::from_secs(5)).is_ok() {}
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

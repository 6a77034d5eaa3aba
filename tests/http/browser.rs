//! Drives a headless Chromium through its DevTools protocol, with real mouse and keyboard events.
//!
//! With `ANNALS_SCREENSHOTS=DIRECTORY`, the tests leave pictures of the console there.

use crate::TIMEOUT;
use crate::support::TempDir;
use crate::support::wait::try_within;
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};

use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

/// Defines `$` for the first visible element that matches a selector and contains a text.
const PRELUDE: &str = "
    const all = (selector) => [...document.querySelectorAll(selector)];
    const $ = (selector, text = '') =>
        all(selector).find((it) => it.textContent.includes(text) && it.checkVisibility());
    const texts = (selector) => all(selector).map((it) => it.textContent);";

pub(crate) struct Browser {
    process: Child,
    messages: Receiver<Value>,
    session: Option<Value>,
    next_id: u64,
    profile: TempDir,
}

impl Browser {
    pub(crate) fn start() -> Self {
        Command::new("chromium")
            .arg("--version")
            .output()
            .expect("chromium is installed");
        let profile = TempDir::new();
        // Chromium has no sandbox for root, and refuses to start unless it is told so.
        let is_root = crate::support::process::is_root();
        // It reads commands from the file descriptor 3, and answers on 4.
        let mut process = Command::new("sh")
            .args([
                "-c",
                r#"exec chromium "$@" 3<&0 4>&1 >/dev/null 2>&1"#,
                "sh",
            ])
            .args([
                "--headless",
                "--remote-debugging-pipe",
                "--disable-gpu",
                "--no-first-run",
            ])
            .args([
                "--disable-background-networking",
                "--disable-component-update",
            ])
            .args([
                "--disable-dev-shm-usage",
                "--no-proxy-server",
                "--hide-scrollbars",
            ])
            .args(is_root.then_some("--no-sandbox"))
            .arg(format!("--user-data-dir={}", profile.display()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let (sender, messages) = mpsc::channel();
        let output = BufReader::new(process.stdout.take().unwrap());
        std::thread::spawn(move || {
            for message in output.split(0).map_while(Result::ok) {
                let _ = sender.send(serde_json::from_slice(&message).unwrap_or_default());
            }
        });
        let mut browser = Self {
            process,
            messages,
            session: None,
            next_id: 0,
            profile,
        };
        let target = browser.call("Target.createTarget", json!({ "url": "about:blank" }));
        let attach = json!({ "targetId": target["targetId"], "flatten": true });
        browser.session = Some(browser.call("Target.attachToTarget", attach)["sessionId"].take());
        browser.call("Runtime.enable", json!({}));
        browser.call("Log.enable", json!({}));
        browser.resize(1280, 860);
        browser
    }

    /// Sends a command and returns its result. Fails if a script of the page has failed meanwhile,
    /// or if the page has violated its content security policy.
    pub(crate) fn call(&mut self, method: &str, parameters: Value) -> Value {
        self.next_id += 1;
        let mut command = json!({ "id": self.next_id, "method": method, "params": parameters });
        if let Some(session) = &self.session {
            command["sessionId"] = session.clone();
        }
        let input = self.process.stdin.as_mut().unwrap();
        input.write_all(format!("{command}\0").as_bytes()).unwrap();
        loop {
            let mut message = self.messages.recv_timeout(TIMEOUT).expect(method);
            let has_failed = message["method"] == "Runtime.exceptionThrown"
                || message["params"]["entry"]["source"] == "security"
                || message["error"].is_object();
            assert!(!has_failed, "{message:#}");
            if message["id"] == self.next_id {
                return message["result"].take();
            }
        }
    }

    /// Loads a URL anew, as somebody does who was sent the link.
    pub(crate) fn open(&mut self, url: &str) {
        for url in ["about:blank", url] {
            self.call("Page.navigate", json!({ "url": url }));
        }
        self.wait("$('main h1')");
    }

    pub(crate) fn resize(&mut self, width: u32, height: u32) {
        let screen =
            json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.call("Emulation.setDeviceMetricsOverride", screen);
    }

    pub(crate) fn prefer(&mut self, color_scheme: &str) {
        let feature = json!({ "name": "prefers-color-scheme", "value": color_scheme });
        self.call(
            "Emulation.setEmulatedMedia",
            json!({ "features": [feature] }),
        );
    }

    /// The value of the last statement of a script, or null if it throws.
    pub(crate) fn eval(&mut self, script: &str) -> Value {
        let expression = format!("{{ {PRELUDE} {script} }}");
        let options = json!({ "expression": expression, "returnByValue": true });
        self.call("Runtime.evaluate", options)["result"]["value"].take()
    }

    #[track_caller]
    pub(crate) fn wait(&mut self, condition: &str) {
        let condition = format!("Boolean({condition})");
        if let Err(error) = try_within(TIMEOUT, || {
            (self.eval(&condition) == true)
                .then_some(())
                .ok_or("is false")
        }) {
            let page = self.eval("document.body.innerText.slice(0, 3000)");
            panic!("{condition} {error} on this page: {page}");
        }
    }

    /// Waits until an element that matches `selector` contains `text`.
    #[track_caller]
    pub(crate) fn see(&mut self, selector: &str, text: &str) {
        self.wait(&format!("$({selector:?}, {text:?})"));
    }

    #[track_caller]
    pub(crate) fn click(&mut self, selector: &str, text: &str) {
        let [left, right, y] = self.locate(selector, text);
        for event in ["mousePressed", "mouseReleased"] {
            self.mouse(event, (left + right) / 2.0, y);
        }
    }

    /// Drags the mouse over the text of an element.
    #[track_caller]
    pub(crate) fn select(&mut self, selector: &str, text: &str) {
        let [left, right, y] = self.locate(selector, text);
        self.mouse("mousePressed", left + 1.0, y);
        self.mouse("mouseMoved", right - 1.0, y);
        self.mouse("mouseReleased", right - 1.0, y);
    }

    /// Presses a key for each character. A carriage return is the enter key.
    pub(crate) fn press(&mut self, keys: &str) {
        for key in keys.chars() {
            self.call(
                "Input.dispatchKeyEvent",
                json!({ "type": "char", "text": key }),
            );
        }
    }

    /// Scrolls to an element. Returns its left and right edge, and the height of its middle.
    #[track_caller]
    fn locate(&mut self, selector: &str, text: &str) -> [f64; 3] {
        self.see(selector, text);
        let place = self.eval(&format!(
            "const element = $({selector:?}, {text:?});
             element.scrollIntoView({{ block: 'nearest' }});
             const box = element.getBoundingClientRect();
             [box.left, box.right, box.top + box.height / 2]"
        ));
        serde_json::from_value(place).unwrap()
    }

    fn mouse(&mut self, event: &str, x: f64, y: f64) {
        let event = json!({ "type": event, "x": x, "y": y, "button": "left", "clickCount": 1 });
        self.call("Input.dispatchMouseEvent", event);
    }

    pub(crate) fn screenshot(&mut self, name: &str) {
        let Some(directory) = std::env::var_os("ANNALS_SCREENSHOTS") else {
            return;
        };
        let picture = self.call("Page.captureScreenshot", json!({}));
        let encoded = self.profile.join("screenshot");
        std::fs::write(&encoded, picture["data"].as_str().unwrap()).unwrap();
        let png = Command::new("base64")
            .arg("-d")
            .arg(encoded)
            .output()
            .unwrap()
            .stdout;
        std::fs::write(
            std::path::Path::new(&directory).join(format!("{name}.png")),
            png,
        )
        .unwrap();
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Chromium ends all of its processes when the pipe is closed.
        drop(self.process.stdin.take());
        while self.messages.recv_timeout(Duration::from_secs(5)).is_ok() {}
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

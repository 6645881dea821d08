//! Drives Chromium through its WebDriver server, as a user would: by what the page says.

use std::process::{Child, Command, Stdio};
use std::time::Instant;

use base64::Engine as _;
use serde_json::{Value, json};

use crate::{TIMEOUT, Web, eventually, free_port};

/// WebDriver's codes for keys.
pub mod keys {
    #![expect(missing_docs, reason = "the names say it")]

    pub const CONTROL: &str = "\u{e009}";
    pub const ENTER: &str = "\u{e007}";
    pub const ESCAPE: &str = "\u{e00c}";
    pub const HOME: &str = "\u{e011}";
}

/// The field of an element's reference.
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";

/// A window without a screen. It ends when this is dropped.
pub struct Browser {
    driver: Child,
    session: Web,
}

impl Browser {
    /// Starts one.
    pub fn start() -> Browser {
        let port = free_port();
        let mut driver = Command::new("chromedriver");
        driver.arg(format!("--port={port}")).stdout(Stdio::null());
        let driver = driver.spawn().expect("chromedriver is missing: run ./test");
        let mut browser = Browser { driver, session: Web::at(format!("http://127.0.0.1:{port}")) };
        eventually("chromedriver listens", || {
            browser.session.send("GET /status", Value::Null).is_ok()
        });

        let mut arguments = vec![
            "--headless",
            "--disable-dev-shm-usage",
            "--lang=en-GB",
            // Neither the page nor the browser itself reaches another machine.
            "--no-proxy-server",
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
        ];
        // SAFETY: geteuid cannot fail.
        if unsafe { libc::geteuid() } == 0 {
            // Under root, Chromium does not start with it.
            arguments.push("--no-sandbox");
        }
        let wanted = json!({
            "goog:chromeOptions": { "args": arguments },
            "goog:loggingPrefs": { "browser": "WARNING" },
        });
        let capabilities = json!({ "capabilities": { "alwaysMatch": wanted } });
        let made = browser.command("POST /session", capabilities);
        browser.session.url += &format!("/session/{}", made["sessionId"].as_str().expect("an id"));
        browser.resize(1280, 720);
        browser
    }

    #[track_caller]
    fn command(&self, request: &str, body: Value) -> Value {
        self.session.call(request, body)["value"].take()
    }

    /// Gives the page this size.
    pub fn resize(&self, width: u32, height: u32) {
        let params =
            json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        let command = json!({ "cmd": "Emulation.setDeviceMetricsOverride", "params": params });
        self.command("POST /goog/cdp/execute", command);
    }

    /// Goes to an address.
    pub fn open(&self, url: &str) {
        self.command("POST /url", json!({ "url": url }));
    }

    /// What the body of a JavaScript function returns, or promises.
    #[track_caller]
    pub fn run(&self, script: &str) -> Value {
        self.command("POST /execute/sync", json!({ "script": script, "args": [] }))
    }

    /// All text that is shown.
    pub fn text(&self) -> String {
        self.run("return document.body.innerText").as_str().expect("text").to_owned()
    }

    /// Tries until it succeeds, since a page may still load, or draw itself again.
    #[track_caller]
    fn patiently(&self, what: &str, attempt: impl Fn() -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        while !attempt() {
            assert!(Instant::now() < deadline, "not in time: {what}\n{}", self.text());
            std::thread::sleep(TIMEOUT / 1000);
        }
    }

    /// Waits until the page shows these words.
    #[track_caller]
    pub fn sees(&self, words: &str) {
        self.patiently(words, || self.text().contains(words));
    }

    /// Does something to the last element that `xpath` finds. An open dialog comes last.
    #[track_caller]
    fn act(&self, xpath: &str, action: &str, body: Value) {
        self.patiently(xpath, || {
            let query = json!({ "using": "xpath", "value": format!("({xpath})[last()]") });
            let (_, found) = self.session.send("POST /element", query).expect("an answer");
            found["value"][ELEMENT].as_str().is_some_and(|id| {
                let request = format!("POST /element/{id}/{action}");
                self.session.send(&request, body.clone()).expect("an answer").0 == 200
            })
        });
    }

    /// Clicks on the button, link or option with this text, or on what has it as its label.
    #[track_caller]
    pub fn click(&self, name: &str) {
        let kinds = "self::button or self::a or self::option or self::label";
        let xpath = format!("//*[({kinds}) and . = '{name}' or @aria-label = '{name}']");
        self.act(&xpath, "click", json!({}));
    }

    /// Presses keys in what has this label.
    #[track_caller]
    pub fn press(&self, label: &str, text: &str) {
        self.act(&labelled(label), "value", json!({ "text": text }));
    }

    /// Replaces the text of the field with this label.
    #[track_caller]
    pub fn enter(&self, label: &str, text: &str) {
        // All is selected, Control is released, and Backspace is pressed.
        self.press(label, &format!("{}a\u{e000}\u{e003}{text}", keys::CONTROL));
    }

    /// Lets the page's own scripts read the clipboard, and returns its text.
    pub fn clipboard(&self) -> Value {
        let permission = json!({ "descriptor": { "name": "clipboard-read" }, "state": "granted" });
        self.command("POST /permissions", permission);
        self.run("return navigator.clipboard.readText()")
    }

    /// The warnings and errors since the last call, but for answers with a status of failure.
    pub fn complaints(&self) -> Vec<Value> {
        let log = self.command("POST /se/log", json!({ "type": "browser" }));
        let entries = log.as_array().into_iter().flatten();
        entries.filter(|entry| entry["source"] != "network").cloned().collect()
    }

    /// Saves a picture, if `VARVE_SCREENSHOTS` names a folder.
    pub fn screenshot(&self, name: &str) {
        let Ok(folder) = std::env::var("VARVE_SCREENSHOTS") else { return };
        let text = self.command("GET /screenshot", Value::Null);
        let picture = base64::prelude::BASE64_STANDARD.decode(text.as_str().expect("a picture"));
        std::fs::write(format!("{folder}/{name}.png"), picture.expect("Base64")).expect("a file");
    }
}

fn labelled(label: &str) -> String {
    format!("//label[span = '{label}']/input | //*[@aria-label = '{label}']")
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Nothing more can be done if these fail.
        let _ = self.session.send("DELETE ", Value::Null);
        let _ = self.driver.kill();
        let _ = self.driver.wait();
    }
}

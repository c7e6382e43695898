//! A real Chromium, driven through chromedriver by the labels that a person sees.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use data_encoding::BASE64;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::http::Request;
use crate::netns::NetnsHandle;
use crate::program::{ServerProcess, soon};
use crate::sys::temp_dir;
use crate::tools;

/// One tab. Chromium ends when this is dropped.
pub struct ChromiumTab {
    _driver: ServerProcess,
    netns: NetnsHandle,
    address: SocketAddr,
    session: String,
    _home: TempDir,
}

impl ChromiumTab {
    /// Starts Chromium on a host of a test network, from which it reaches nothing else.
    pub fn start(netns: &NetnsHandle) -> ChromiumTab {
        let home = temp_dir();
        let log = home.path().join("log");
        let mut command = netns.command(tools::chromedriver());
        command.envs([("HOME", home.path()), ("TMPDIR", home.path())]);
        let driver = ServerProcess::start(command.arg("--port=0"), &log);
        let port: u16 = driver.wait_for_logged("successfully on port ", '.');
        let mut browser = ChromiumTab {
            _driver: driver,
            netns: netns.clone(),
            address: ([127, 0, 0, 1], port).into(),
            session: "/session".to_owned(),
            _home: home,
        };
        let mut args = vec![
            "--headless",
            "--disable-gpu",
            "--disable-component-update",
            "--hide-scrollbars",
            "--enable-features=BackForwardCache",
        ];
        if rustix::process::geteuid().is_root() {
            args.push("--no-sandbox");
        }
        let capabilities = json!({ "goog:chromeOptions": { "args": args, "excludeSwitches": ["disable-back-forward-cache"] } });
        let session = browser.command(
            "",
            json!({ "capabilities": { "alwaysMatch": capabilities } }),
        );
        browser.session = format!("/session/{}", session["sessionId"].as_str().expect("an id"));
        browser
    }

    /// Loads a page.
    pub fn open(&self, url: &str) {
        self.command("/url", json!({ "url": url }));
    }

    pub fn go_back(&self) {
        self.command("/back", json!({}));
    }

    /// The value of a JavaScript expression.
    pub fn evaluate(&self, expression: &str) -> Value {
        let script = json!({ "script": format!("return {expression}"), "args": [] });
        self.command("/execute/sync", script)
    }

    /// Waits until the page shows `text`, and returns all its text.
    #[track_caller]
    pub fn wait_for_text(&self, text: &str) -> String {
        soon(&format!("the page to show {text:?}"), || {
            let all = self
                .evaluate("document.body.innerText")
                .as_str()?
                .to_owned();
            all.contains(text).then_some(all)
        })
    }

    /// Activates a link or button with the keyboard.
    #[track_caller]
    pub fn press(&self, label: &str) {
        let control = format!("//*[self::a or self::button][starts-with(., '{label}')]");
        self.type_into(&control, "");
    }

    /// Types into a field, and submits its form.
    #[track_caller]
    pub fn submit(&self, label: &str, text: &str) {
        let field = format!("//label[starts-with(., '{label}')]/input");
        self.type_into(&field, &format!("{SELECT_ALL}{text}"));
    }

    /// Saves the page as a dark phone and a light desktop show it. Neither may scroll sideways.
    #[track_caller]
    pub fn save_screenshots(&self, dir: &Path, name: &str) {
        let devtools = |cmd: &str, params| {
            self.command("/goog/cdp/execute", json!({ "cmd": cmd, "params": params }))
        };
        fs::create_dir_all(dir).expect("make a directory");
        for (width, scheme) in [(375, "dark"), (1200, "light")] {
            let screen =
                json!({ "width": width, "height": 700, "deviceScaleFactor": 1, "mobile": false });
            devtools("Emulation.setDeviceMetricsOverride", screen);
            let media =
                json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
            devtools("Emulation.setEmulatedMedia", media);
            let page_width = self.evaluate("document.documentElement.scrollWidth");
            assert_eq!(page_width, width, "{name}");
            let full_page = json!({ "captureBeyondViewport": true });
            let shot = devtools("Page.captureScreenshot", full_page);
            let png = shot["data"].as_str().expect("a picture");
            let png = BASE64.decode(png.as_bytes()).expect("base64");
            fs::write(dir.join(format!("{name}-{scheme}.png")), png).expect("save a picture");
        }
    }

    #[track_caller]
    fn type_into(&self, xpath: &str, text: &str) {
        // The element may not be there yet, or be replaced between the two requests.
        soon(xpath, || {
            let query = json!({ "using": "xpath", "value": xpath });
            let found = self.try_command("/element", query).ok()?;
            let id = found.as_object()?.values().next()?.as_str()?;
            let keys = json!({ "text": format!("{text}{ENTER}") });
            self.try_command(&format!("/element/{id}/value"), keys).ok()
        });
    }

    #[track_caller]
    fn command(&self, route: &str, body: Value) -> Value {
        self.try_command(route, body).expect(route)
    }

    fn try_command(&self, route: &str, body: Value) -> Result<Value, Box<dyn std::error::Error>> {
        let request = Request::post(&format!("{}{route}", self.session), body.to_string());
        let response = self.netns.enter(|| request.send(self.address))?;
        match response.status {
            200 => Ok(serde_json::from_slice::<Value>(&response.body)?["value"].take()),
            _ => Err(response.text().into()),
        }
    }
}

impl Drop for ChromiumTab {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let text = json!({ "script": "return document.body.innerText", "args": [] });
            eprintln!(
                "the page shows {:?}",
                self.try_command("/execute/sync", text)
            );
        }
        let request = Request::new("DELETE", &self.session);
        let address = self.address;
        let _ = self.netns.enter(|| request.send(address));
    }
}

/// WebDriver's codes for Ctrl-A, and for the Enter key.
const SELECT_ALL: &str = "\u{e009}a\u{e000}";
const ENTER: char = '\u{e007}';

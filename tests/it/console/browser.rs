//! Starts `clusterctl console` for a lab, and drives headless Chromium through the WebDriver protocol.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};

use base64::Engine as _;
use cluster_test_programs::require;
use cluster_tests::cluster::{Cluster, HANG_TIMEOUT};
use cluster_tests::data::ProcessGroupGuard;
use cluster_tests::install;
use cluster_tests::wait::until;
use serde_json::{Value, json};

/// The name under which WebDriver returns the reference to an element.
const ELEMENT_KEY: &str = "element-6066-11e4-a52e-4f735466cecf";

/// A console, and a browser that is signed in to it.
pub struct Browser {
    /// The address of the WebDriver session.
    session: String,
    /// The console's scheme, host and port.
    pub origin: String,
    /// The link with which the browser signed in.
    pub link: String,
    /// The address of the page to which that link led.
    pub base: String,
    /// The local console, and the directory with its contexts.
    console: Option<(ProcessGroupGuard, tempfile::TempDir)>,
    _driver: ProcessGroupGuard,
    _profile: tempfile::TempDir,
}

impl Browser {
    pub fn open(cluster: &Cluster) -> Self {
        Self::open_as(&cluster.lab().context_file())
    }

    pub fn open_as(context: &Path) -> Self {
        let config = tempfile::tempdir().unwrap();
        import_context(config.path(), "production", context);
        Self::open_with(config)
    }

    /// `config` is the directory with the stored contexts.
    pub fn open_with(config: tempfile::TempDir) -> Self {
        let mut console = clusterctl(config.path());
        console.args(["console", "--no-browser"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut console = ProcessGroupGuard::spawn(&mut console).unwrap();
        let mut browser = Self::launch(read_link(&mut console), "EXCLUDE *.localhost");
        browser.console = Some((console, config));
        browser.wait_for_start_page();
        browser
    }

    /// Signs in to the shared console. The browser reaches all hosts below `internal` at `ingress`.
    pub fn open_shared(link: &str, ingress: SocketAddr) -> Self {
        let mut browser = Self::launch(link.to_owned(), &format!("MAP *.internal {ingress}"));
        browser.click("Sign in");
        browser.wait_for_start_page();
        browser
    }

    fn launch(link: String, resolver_rule: &str) -> Self {
        let profile = tempfile::tempdir().unwrap();
        let (driver, port) = start_driver(profile.path());
        // The resolver rule keeps the browser's own background requests from leaving this machine.
        let args = [
            "--headless",
            "--no-sandbox",
            "--disable-gpu",
            "--disable-dev-shm-usage",
            "--no-proxy-server",
            "--hide-scrollbars",
            &format!("--host-resolver-rules={resolver_rule}, MAP * ~NOTFOUND"),
            "--window-size=1280,900",
        ];
        let options = json!({"acceptInsecureCerts": true, "goog:chromeOptions": {"binary": require("chromium"), "args": args}, "goog:loggingPrefs": {"browser": "SEVERE"}, "timeouts": {"script": 120_000}});
        let sessions = format!("http://127.0.0.1:{port}/session");
        let session =
            request("POST", &sessions, &json!({"capabilities": {"alwaysMatch": options}})).unwrap();
        let session = format!("{sessions}/{}", session["sessionId"].as_str().unwrap());
        let origin = link.split_once("/#").unwrap().0.to_owned();
        let browser = Self {
            session,
            origin,
            link,
            base: String::new(),
            console: None,
            _driver: driver,
            _profile: profile,
        };
        browser.navigate(&browser.link);
        browser
    }

    fn wait_for_start_page(&mut self) {
        self.wait_for_script("return document.querySelector('main[data-live]') !== null");
        self.base =
            self.run("return location.href").as_str().unwrap().trim_end_matches('/').to_owned();
    }

    /// Presses Enter in the console's terminal, and returns the link that it prints.
    pub fn new_link(&mut self) -> String {
        let (console, _) = self.console.as_mut().unwrap();
        console.0.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
        read_link(console)
    }

    pub fn send(&self, path: &str, body: &Value) -> Result<Value, String> {
        request("POST", &format!("{}/{path}", self.session), body)
    }

    pub fn navigate(&self, url: &str) {
        self.send("url", &json!({"url": url})).unwrap();
    }

    /// Opens a page by its path below the start page.
    pub fn visit(&self, path: &str) {
        self.navigate(&format!("{}{path}", self.base));
    }

    /// Runs the body of a function in the page, and returns its result. A promise is awaited.
    pub fn run(&self, script: &str) -> Value {
        self.try_run(script).unwrap()
    }

    fn try_run(&self, script: &str) -> Result<Value, String> {
        self.send("execute/sync", &json!({"script": script, "args": []}))
    }

    pub fn wait_for_script(&self, script: &str) {
        until(script, HANG_TIMEOUT, || {
            if self.try_run(script)? == true { Ok(()) } else { Err(self.text()) }
        });
    }

    pub fn text(&self) -> String {
        self.try_run("return document.body.innerText")
            .map(|text| text.as_str().unwrap_or_default().to_owned())
            .unwrap_or_default()
    }

    /// Waits until the page shows all the texts, without reloading it.
    pub fn wait_for(&self, texts: &[&str]) -> String {
        let check = || {
            Some(self.text())
                .filter(|page| texts.iter().all(|text| page.contains(text)))
                .ok_or_else(|| self.text())
        };
        until(&format!("the page shows {texts:?}"), HANG_TIMEOUT, check).0
    }

    /// Sends a command to the element that an XPath selects, as soon as that exists.
    fn with_element(&self, xpath: &str, command: &str, body: &Value) {
        until(&format!("{command} on {xpath}"), HANG_TIMEOUT, || {
            let element = self
                .send("element", &json!({"using": "xpath", "value": xpath}))
                .map_err(|error| format!("{error}\n{}", self.text()))?;
            self.send(
                &format!("element/{}/{command}", element[ELEMENT_KEY].as_str().unwrap()),
                body,
            )
        });
    }

    /// Clicks the enabled link or button with this text.
    pub fn click(&self, text: &str) {
        self.with_element(
            &format!("//*[self::a or self::button][not(@disabled)][normalize-space()='{text}']"),
            "click",
            &json!({}),
        );
    }

    pub fn click_on(&self, xpath: &str) {
        self.with_element(xpath, "click", &json!({}));
    }

    /// Replaces the text of a field.
    pub fn fill(&self, xpath: &str, text: &str) {
        self.with_element(xpath, "clear", &json!({}));
        self.type_into(xpath, text);
    }

    /// Clicks a link, and returns the name and the content of the file that the browser saves.
    pub fn download(&self, xpath: &str) -> (String, Vec<u8>) {
        let dir = tempfile::tempdir().unwrap();
        let behavior = json!({"behavior": "allow", "downloadPath": dir.path()});
        self.send(
            "goog/cdp/execute",
            &json!({"cmd": "Browser.setDownloadBehavior", "params": behavior}),
        )
        .unwrap();
        self.click_on(xpath);
        let saved = || {
            let mut names = std::fs::read_dir(dir.path())
                .unwrap()
                .map(|entry| entry.unwrap().file_name().into_string().unwrap());
            let name = names
                .find(|name| !name.starts_with('.') && !name.ends_with(".crdownload"))
                .ok_or_else(|| self.text())?;
            Ok::<_, String>((name.clone(), std::fs::read(dir.path().join(name)).unwrap()))
        };
        until("the download is saved", HANG_TIMEOUT, saved).0
    }

    pub fn type_into(&self, xpath: &str, keys: &str) {
        self.with_element(xpath, "value", &json!({"text": keys}));
    }

    pub fn set_screen(&self, width: u32, height: u64, scheme: &str) {
        let metrics =
            json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        let media = json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]});
        for (command, parameters) in
            [("Emulation.setDeviceMetricsOverride", metrics), ("Emulation.setEmulatedMedia", media)]
        {
            self.send("goog/cdp/execute", &json!({"cmd": command, "params": parameters})).unwrap();
        }
    }

    pub fn save_screenshot(&self, path: &Path) {
        let encoded =
            request("GET", &format!("{}/screenshot", self.session), &Value::Null).unwrap();
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(
            path,
            base64::engine::general_purpose::STANDARD.decode(encoded.as_str().unwrap()).unwrap(),
        )
        .unwrap();
    }

    /// Returns the script errors and the violations of the content policy since the last call.
    pub fn take_errors(&self) -> Vec<Value> {
        let entries = self.send("se/log", &json!({"type": "browser"})).unwrap();
        // The browser also logs each response with an error status, such as that of the sign-in page.
        entries
            .as_array()
            .unwrap()
            .iter()
            .filter(|entry| entry["source"] != "network")
            .cloned()
            .collect()
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let errors = if std::thread::panicking() { Vec::new() } else { self.take_errors() };
        let _ = request("DELETE", &self.session, &Value::Null);
        assert!(errors.is_empty(), "{errors:#?}");
    }
}

pub fn import_context(config: &Path, name: &str, file: &Path) {
    let output =
        clusterctl(config).args(["context", "import", "--name", name]).arg(file).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

fn clusterctl(config: &Path) -> Command {
    let mut command = Command::new(install::bin_dir().join("clusterctl"));
    command
        .env("CLUSTERCTL_CONFIG", config)
        .env_remove("CLUSTERCTL_CONTEXT")
        .env_remove("CLUSTERCTL_CONTEXT_FILE");
    command
}

fn read_link(console: &mut ProcessGroupGuard) -> String {
    let mut line = String::new();
    BufReader::new(console.0.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
    line.trim().to_owned()
}

fn request(method: &str, url: &str, body: &Value) -> Result<Value, String> {
    let mut curl = Command::new("curl");
    curl.args([
        "--silent",
        "--noproxy",
        "*",
        "--max-time",
        "180",
        "--header",
        "Expect:",
        "--request",
        method,
        url,
    ]);
    if !body.is_null() {
        curl.args(["--json", "@-"]);
    }
    let mut curl = curl.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    // Without a body, curl does not read its input and may already have exited.
    let _ = curl.stdin.take().unwrap().write_all(body.to_string().as_bytes());
    let response: Value = serde_json::from_slice(&curl.wait_with_output().unwrap().stdout)
        .map_err(|error| format!("{url}: {error}"))?;
    match &response["value"]["error"] {
        Value::String(_) => Err(response["value"]["message"].to_string()),
        _ => Ok(response["value"].clone()),
    }
}

/// Starts chromedriver, and returns its port. It exits if the port that it chose for IPv6 is taken for IPv4, and then starts again.
fn start_driver(dir: &std::path::Path) -> (ProcessGroupGuard, u16) {
    let log_path = dir.join("driver.log");
    let spawn = || {
        let mut driver = Command::new(require("chromedriver"));
        driver.arg("--port=0").env("TMPDIR", dir).stdout(std::fs::File::create(&log_path).unwrap());
        ProcessGroupGuard::spawn(&mut driver).unwrap()
    };
    let mut driver = spawn();
    let (port, _) = until("chromedriver listens", HANG_TIMEOUT, || {
        let log = std::fs::read_to_string(&log_path).unwrap();
        if log.contains("port not available") {
            driver = spawn();
        }
        log.split_once("successfully on port ")
            .and_then(|(_, rest)| rest.split_once('.')?.0.parse::<u16>().ok())
            .ok_or(log)
    });
    (driver, port)
}

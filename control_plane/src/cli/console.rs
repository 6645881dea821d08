//! `varve console`

use std::io::Write as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use catalog::branch_name::encode;
use clap::Args;
use serde_json::json;
use wire::auth::Scope;

use crate::cli::{API_KEY, Options, Session, print, print_json, warn};

/// A working day.
const LOGIN_SECONDS: u64 = 12 * 3600;
/// A browser has read the file that leads it to the console within this time.
const BROWSER_TIME: Duration = Duration::from_secs(8);

/// Options of `varve console`.
#[derive(Args)]
pub struct Console {
    /// Only print the address. It has a secret, and logs in anybody who opens it.
    #[arg(long)]
    print: bool,
}

impl Console {
    /// Opens the console, or prints its address.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let session = Session::open(options)?;
        let (origin, secret) = match options.api() {
            Some(url) => {
                let address = url.trim().trim_start_matches("https://").trim_end_matches('/');
                (format!("https://{address}"), API_KEY.clone())
            }
            None => {
                let cluster = session.cluster()?;
                let tenant_id = cluster.settings.tenant_id;
                let token = cluster.issuer()?.issue(
                    "console",
                    Scope::Admin,
                    tenant_id,
                    None,
                    LOGIN_SECONDS,
                );
                (cluster.api_url(), token)
            }
        };
        // A browser sends no server what follows the `#`.
        let page = options.named_project().map(|name| format!("/projects/{}", encode(name)));
        let url = format!("{origin}/console/#{}?key={}", page.unwrap_or_default(), encode(&secret));
        if options.json {
            return print_json(&json!({ "url": url }));
        }

        if self.print {
            return print(url);
        }
        if open(&url).is_err() {
            warn("no browser can be started here. This address logs you in:");
            return print(url);
        }
        Ok(())
    }
}

/// All users of a machine can see the arguments of a process, so the browser gets a private file
/// that leads on to `url`.
fn open(url: &str) -> anyhow::Result<()> {
    let is_set = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    let has_screen = is_set("DISPLAY").or_else(|| is_set("WAYLAND_DISPLAY"));
    let program = is_set("BROWSER").or_else(|| has_screen.map(|_| "xdg-open".into()));
    let program = program.ok_or_else(|| anyhow::anyhow!("there is no screen"))?;

    // A browser in a sandbox of its own does not see /tmp.
    let home = std::env::home_dir().unwrap_or_else(std::env::temp_dir);
    let mut file =
        tempfile::Builder::new().prefix("varve-console-").suffix(".html").tempfile_in(home)?;
    write!(file, "<!doctype html><meta http-equiv=refresh content=\"0; url={url}\">")?;
    let mut browser = Command::new(program)
        .arg(file.path())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .spawn()?;

    warn("opening the console in your browser");
    std::thread::sleep(BROWSER_TIME);
    anyhow::ensure!(browser.try_wait()?.is_none_or(|status| status.success()), "it has failed");
    Ok(())
}

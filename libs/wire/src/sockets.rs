//! How Varve's own programs reach a listener: through a Unix socket in the cluster's private
//! folder, never through its TCP port.
//!
//! Any program can take the port of a role that is down, even a program that a superuser started
//! from SQL. That program would then be sent the tokens of all callers (hazard H-V1). So each
//! listener also has a socket file, which is named after its TCP address:
//!
//! ```text
//! DIR/sockets/127.0.0.1:7676
//! ```
//! Configurations and `safekeepers.toml` name only TCP addresses, and callers derive the file from
//! them. A listener that no user calls may have a name without a port, and then only the file.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::Mutex;
use reqwest::{Method, RequestBuilder, Response};

use crate::client::Address;
use crate::direct::{Side, follow_link};
use crate::request_id::{self, RequestId};

/// How long an unused connection is kept.
const KEEP_OPEN: Duration = Duration::from_secs(2);
/// The longest path that `bind` and `connect` take.
const PATH_LEN_MAX: usize = 107;

/// Builds all requests, and sends those that go over TCP.
static HTTP: LazyLock<reqwest::Client> =
    LazyLock::new(|| reqwest::Client::builder().no_proxy().build().unwrap_or_default());

/// The folder with the sockets of one cluster.
///
/// The default has no folder and uses TCP. That is for roles which are configured by hand, on a
/// network that their owner trusts.
#[derive(Clone, Debug, Default)]
pub struct Sockets {
    dir: Option<PathBuf>,
    /// A client for each socket file, if connections are kept for further requests.
    clients: Option<Arc<Mutex<BTreeMap<PathBuf, reqwest::Client>>>>,
}

/// A request for `path` to the management API at `address`, which is `host:port`. [`Sockets::send`]
/// sends it.
pub fn request(method: Method, address: &str, path: &str) -> RequestBuilder {
    let request = HTTP.request(method, format!("http://{address}{path}"));
    match RequestId::current() {
        Some(id) => request.header(request_id::HEADER, id.as_str()),
        None => request,
    }
}

impl Sockets {
    /// The sockets in `dir`, or none.
    pub fn new(dir: Option<PathBuf>) -> Sockets {
        Sockets { dir, clients: None }
    }

    /// The same for a caller of few listeners. A connection stays open briefly, for its next
    /// request.
    pub fn keeping_connections(self) -> Sockets {
        Sockets { clients: Some(Arc::default()), ..self }
    }

    /// The socket file of a listener that has bound `address`.
    pub fn file(&self, address: &str) -> Option<PathBuf> {
        Some(self.dir.as_ref()?.join(address))
    }

    /// Where to connect in order to reach the listener at `address`. As with TCP, that may be one
    /// which listens on all addresses.
    pub fn address(&self, address: &str) -> Address {
        let Some(exact) = self.file(address) else { return Address::Tcp(address.into()) };
        if exact.exists() {
            return Address::Unix(exact);
        }

        let port = address.rsplit(':').next().unwrap_or_default();
        let mut wildcards =
            ["0.0.0.0", "[::]"].into_iter().filter_map(|host| self.file(&format!("{host}:{port}")));
        Address::Unix(wildcards.find(|file| file.exists()).unwrap_or(exact))
    }

    /// As [`Sockets::address`], for WAL and pages: the connection is [direct](crate::direct) if
    /// the listener is a node that stands in for a role.
    pub fn role_address(&self, address: &str) -> Address {
        match self.address(address) {
            Address::Unix(file) => Address::Role(file),
            other => other,
        }
    }

    /// Whether the listener at `address` is a node that stands in for a role.
    pub fn leads_to_node(&self, address: &str) -> bool {
        self.file(address).is_some_and(|file| Side::Route.file(&file).exists())
    }

    /// Sends a [`request`] to the listener at `address`, and returns the beginning of the answer.
    pub async fn send(&self, address: &str, request: RequestBuilder) -> reqwest::Result<Response> {
        let Address::Unix(file) = self.address(address) else { return request.send().await };
        // A connection that is kept must not outlast the link that has led to it.
        let file = follow_link(&file);

        let client_for = |path: &Path| {
            let builder = reqwest::Client::builder().no_proxy().pool_idle_timeout(KEEP_OPEN);
            builder.unix_socket(path).build()
        };

        if let Some(clients) = &self.clients
            && file.as_os_str().len() <= PATH_LEN_MAX
        {
            let known = clients.lock().get(&file).cloned();
            let client = known.map_or_else(|| client_for(&file), Ok)?;
            clients.lock().entry(file).or_insert_with(|| client.clone());
            return client.execute(request.build()?).await;
        }

        // If the folder is missing, connecting fails like a connection to a role that is down.
        let short = ShortPath::to(&file);
        let path = short.as_ref().map_or(Path::new(""), ShortPath::path);
        client_for(path)?.execute(request.build()?).await
    }

    /// Deletes the sockets that killed processes have left. If this deletes the socket of a
    /// listener that has just started, the listener creates it again.
    pub fn delete_stale(&self) -> io::Result<()> {
        let Some(dir) = &self.dir else { return Ok(()) };
        for entry in std::fs::read_dir(dir)? {
            let file = entry?.path();
            if file.is_symlink() {
                // It leads to the next listener too.
                continue;
            }
            // A real connection would make a node call another host. A listener refuses a socket of
            // the wrong type with another error, and never hears of it.
            let probed = UnixDatagram::unbound()?.connect(ShortPath::to(&file)?.path());
            if probed.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused) {
                std::fs::remove_file(&file)?;
            }
        }
        Ok(())
    }
}

/// A path to a socket file that fits into [`PATH_LEN_MAX`], however deep its folder lies.
pub(crate) struct ShortPath {
    path: PathBuf,
    /// The path leads through this descriptor.
    _dir: OwnedFd,
}

impl ShortPath {
    pub(crate) fn to(file: &Path) -> io::Result<ShortPath> {
        let (dir, name) = file.parent().zip(file.file_name()).ok_or(io::ErrorKind::InvalidInput)?;
        let dir = OpenOptions::new()
            .read(true)
            .custom_flags(libc::O_PATH | libc::O_DIRECTORY)
            .open(dir)?;
        let path = Path::new(&format!("/proc/self/fd/{}", dir.as_raw_fd())).join(name);
        Ok(ShortPath { path, _dir: dir.into() })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::UnixListener;

    use super::*;

    #[tokio::test]
    async fn a_connection_that_is_kept_ends_with_the_link_that_has_led_to_it() {
        let dir = tempfile::tempdir().unwrap();
        let sockets = Sockets::new(Some(dir.path().into())).keeping_connections();
        let link = dir.path().join("link");
        for name in ["old", "new"] {
            let listener = UnixListener::bind(dir.path().join(name)).unwrap();
            let router = axum::Router::new().fallback(async move || name);
            tokio::spawn(axum::serve(listener, router).into_future());

            let _ = std::fs::remove_file(&link);
            std::os::unix::fs::symlink(name, &link).unwrap();
            let answer = sockets.send("link", request(Method::GET, "link", "/")).await.unwrap();
            assert_eq!(answer.text().await.unwrap(), name);
        }
    }
}

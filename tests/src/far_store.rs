//! An S3 server behind a relay that puts it at a distance, and counts what is fetched.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bucket::testing::{BUCKET, Weed};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::time::{Instant, sleep, sleep_until};

use crate::{Cluster, Disk};

/// A connection may make up for this much time that it has not used.
const BURST: Duration = Duration::from_millis(5);

/// What the relay does to requests. The default is nothing.
#[derive(Clone, Copy, Default)]
pub struct Distance {
    /// The delay of each request.
    pub delay: Duration,
    /// The most bytes that a connection carries in a second.
    pub rate: Option<f64>,
    /// One request in this many takes a second.
    pub slow_one_in: Option<u64>,
    /// Requests for the catalog and the roster are not delayed.
    pub spares_catalog: bool,
    /// A request whose first line has all these words ends its connection.
    pub refuses: Option<&'static [&'static str]>,
}

impl Distance {
    /// Amazon S3, as seen from its own region.
    pub const S3: Distance = Distance {
        delay: Duration::from_millis(30),
        rate: Some(80e6),
        slow_one_in: None,
        spares_catalog: false,
        refuses: None,
    };
}

#[derive(Default)]
struct Shared {
    distance: Mutex<Distance>,
    requests: AtomicU64,
    fetched_bytes: AtomicU64,
}

/// The server and its relay. Both end when this is dropped.
pub struct FarStore {
    url: String,
    shared: Arc<Shared>,
    relay: Option<Runtime>,
    weed: Weed,
}

impl Drop for FarStore {
    fn drop(&mut self) {
        // Async code must not wait for a runtime.
        self.relay.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

impl FarStore {
    /// Starts both at an address of this machine.
    pub fn start(ip: &str, distance: Distance) -> FarStore {
        let relay = Runtime::new().expect("a runtime");
        let starting = async { (Weed::start_at(ip).await, TcpListener::bind((ip, 0)).await) };
        // The caller may be async code itself.
        let started = std::thread::scope(|scope| scope.spawn(|| relay.block_on(starting)).join());
        let (weed, listener) = started.expect("a server");
        let listener = listener.expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("an address"));

        let shared = Arc::new(Shared { distance: Mutex::new(distance), ..Shared::default() });
        let server = weed.environment()[0].1.replace("http://", "");
        relay.spawn(accept(listener, server, shared.clone()));
        FarStore { url, shared, relay: Some(relay), weed }
    }

    /// The environment with which a program reaches the store.
    pub fn environment(&self) -> [(&'static str, String); 4] {
        let mut environment = self.weed.environment();
        environment[0].1.clone_from(&self.url);
        environment
    }

    /// The same as a file for `--credentials-file`.
    pub fn credentials(&self) -> String {
        let [url, key, secret, _] =
            self.environment().map(|(name, value)| format!("{name}={value}"));
        [url, key, secret].join("\n")
    }

    /// Starts a cluster that uses it, with further `arguments` of `varve up`.
    pub fn start_cluster(&self, arguments: &[&str]) -> Cluster {
        let store = format!("s3://{BUCKET}/far");
        let environment = self.environment().map(|(name, value)| (name.to_owned(), value));
        Cluster::start_with(&[&["--object-store", &store], arguments].concat(), environment.into())
    }

    /// The same with all local files on `disk`.
    pub fn start_cluster_on(&self, disk: Disk) -> Cluster {
        let environment = self.environment().map(|(name, value)| (name.to_owned(), value));
        let store = format!("s3://{BUCKET}/far");
        Cluster::prepare(environment.into()).up_on(disk, &["--object-store", &store])
    }

    /// A plain client for the objects below `prefix`. Those of the cluster are below `far`.
    pub fn client(&self, prefix: &str) -> bucket::S3 {
        bucket::testing::server_at(&self.url, prefix, Duration::from_secs(60))
    }

    /// Counts for the requests that arrive from now on.
    pub fn set_distance(&self, distance: Distance) {
        *self.shared.distance.lock().expect("no panic holds the lock") = distance;
    }

    /// The requests and the bytes of their answers since the last call.
    pub fn take_counts(&self) -> (u64, u64) {
        (self.shared.requests.swap(0, Relaxed), self.shared.fetched_bytes.swap(0, Relaxed))
    }
}

async fn accept(listener: TcpListener, server: String, shared: Arc<Shared>) {
    while let Ok((client, _)) = listener.accept().await {
        let Ok(server) = TcpStream::connect(&server).await else { continue };
        let _ = client.set_nodelay(true).and(server.set_nodelay(true));
        let (requests, to_client) = client.into_split();
        let (answers, to_server) = server.into_split();
        tokio::spawn(carry(requests, to_server, shared.clone(), delay_of_request));
        tokio::spawn(carry(answers, to_client, shared.clone(), |shared, _, bytes| {
            shared.fetched_bytes.fetch_add(bytes.len() as u64, Relaxed);
            Some(Duration::ZERO)
        }));
    }
}

/// A client sends its next request only after the last answer, so a request begins a read.
/// Returns `None` for one that is refused.
fn delay_of_request(shared: &Shared, distance: Distance, bytes: &[u8]) -> Option<Duration> {
    let line = bytes[..bytes.len().min(2000)].split(|byte| *byte == b'\r').next();
    let line = String::from_utf8_lossy(line.unwrap_or_default());
    let is_spared =
        distance.spares_catalog && (line.contains("catalog") || line.contains("roster"));
    if !line.ends_with(" HTTP/1.1") || is_spared {
        return Some(Duration::ZERO);
    }
    if distance.refuses.is_some_and(|words| words.iter().all(|word| line.contains(word))) {
        return None;
    }
    let number = shared.requests.fetch_add(1, Relaxed) + 1;
    let is_slow = distance.slow_one_in.is_some_and(|count| number.is_multiple_of(count));
    Some(if is_slow { Duration::from_secs(1) } else { distance.delay })
}

/// Copies one direction of a connection.
async fn carry(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    shared: Arc<Shared>,
    delay_of: fn(&Shared, Distance, &[u8]) -> Option<Duration>,
) -> Option<()> {
    let mut buffer = vec![0; 256 << 10];
    let mut due = Instant::now();
    loop {
        let len = from.read(&mut buffer).await.ok().filter(|len| *len > 0)?;
        let distance = *shared.distance.lock().ok()?;
        let delay = delay_of(&shared, distance, &buffer[..len])?;
        if !delay.is_zero() {
            sleep(delay).await;
        }
        if let Some(rate) = distance.rate {
            due = due.max(Instant::now() - BURST) + Duration::from_secs_f64(len as f64 / rate);
            if due > Instant::now() {
                sleep_until(due).await;
            }
        }
        to.write_all(&buffer[..len]).await.ok()?;
    }
}

//! A cluster whose object store can be made slow, to find out which requests a command waits for.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bucket::testing::{BUCKET, Weed};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;

use crate::{Cluster, eventually};

/// An S3 server behind a relay that delays all requests but those for the catalog and the roster.
pub struct SlowStore {
    /// A cluster that uses it. Its timelines fall asleep after a second.
    pub cluster: Cluster,
    delay_millis: Arc<AtomicU64>,
    _relay: Runtime,
    _weed: Weed,
}

impl SlowStore {
    /// Starts the server and the cluster. No request is delayed yet.
    pub fn start() -> SlowStore {
        let relay = Runtime::new().expect("a runtime");
        let weed = relay.block_on(Weed::start());
        let listener = relay.block_on(TcpListener::bind("127.0.0.1:0")).expect("a port");
        let mut environment = weed.environment().map(|(name, value)| (name.to_owned(), value));
        let near = format!("http://{}", listener.local_addr().expect("an address"));
        let far = std::mem::replace(&mut environment[0].1, near).replace("http://", "");

        let delay_millis = Arc::<AtomicU64>::default();
        let shared = delay_millis.clone();
        relay.spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(carry(client, far.clone(), shared.clone()));
            }
        });

        let store = format!("s3://{BUCKET}/slow");
        // After a restart a timeline waits for its readers, for a part of the retention period.
        let arguments = ["--object-store", &store, "--history", "2m"];
        let cluster = Cluster::start_with(&arguments, environment.into());
        cluster.configure("pageserver", "limits.idle_seconds = 1");
        SlowStore { cluster, delay_millis, _relay: relay, _weed: weed }
    }

    /// Delays the requests that arrive from now on.
    pub fn delay(&self, delay: Duration) {
        self.delay_millis.store(delay.as_millis() as u64, Relaxed);
    }

    /// Stops the endpoint of `main`, and waits until its timeline sleeps.
    pub fn put_to_sleep(&self) {
        self.cluster.varve(&["endpoint", "stop"]);
        eventually("the timeline sleeps", || self.cluster.varve(&["status"]).contains("asleep"));
    }
}

async fn carry(client: TcpStream, server: String, delay_millis: Arc<AtomicU64>) -> Option<()> {
    let server = TcpStream::connect(server).await.ok()?;
    client.set_nodelay(true).and(server.set_nodelay(true)).ok()?;
    let ((mut requests, mut to_client), (mut answers, mut to_server)) =
        (client.into_split(), server.into_split());
    tokio::spawn(async move { tokio::io::copy(&mut answers, &mut to_client).await });

    let mut buffer = vec![0; 1 << 16];
    loop {
        let len = requests.read(&mut buffer).await.ok().filter(|len| *len > 0)?;
        // A client sends its next request only after the last answer, so that begins a read.
        let line = buffer[..len].split(|byte| *byte == b'\r').next().unwrap_or_default();
        let line = String::from_utf8_lossy(line);
        if line.ends_with(" HTTP/1.1") && !line.contains("catalog") && !line.contains("roster") {
            tokio::time::sleep(Duration::from_millis(delay_millis.load(Relaxed))).await;
        }
        to_server.write_all(&buffer[..len]).await.ok()?;
    }
}

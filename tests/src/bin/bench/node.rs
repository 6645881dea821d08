//! One safekeeper process without a cluster around it, driven as by the control plane and a
//! walproposer.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use bytes::Bytes;
use consensus::{Member, Reply, Request};
use serde_json::{Value, json};
use types::{Generation, Lsn, TenantId, Term, TimelineId};
use wire::auth::{Issuer, Scope};
use wire::client::{Address, Client, CopyReader, CopyWriter};
use wire::proposer::{FromSafekeeper, ToSafekeeper};

const TENANT: TenantId = TenantId([1; 16]);
/// Where the WAL of every timeline begins, and the record before it.
pub const START: (Lsn, Lsn) = (Lsn(0x100_0028), Lsn(0xFF_FF00));

/// A running safekeeper.
pub struct Node {
    /// Its data directory, and its configuration beside it.
    pub dir: PathBuf,
    listen_pg: String,
    listen_http: String,
    token: String,
    http: reqwest::Client,
    process: Child,
}

impl Node {
    /// Starts one in a new directory below `dir`.
    pub async fn start(dir: &Path, number: u32) -> Node {
        let issuer = Issuer::generate();
        let dir = dir.join(format!("safekeeper-{number}"));
        std::fs::create_dir(&dir).expect("a directory");
        let token = issuer.issue("bench", Scope::Admin, TENANT, None, 24 * 3600);
        std::fs::write(dir.join("token"), &token).expect("a token");

        let [listen_pg, listen_http] =
            [(); 2].map(|()| format!("127.0.0.1:{}", harness::free_port()));
        let peers = format!(
            "[[safekeepers]]\nnode_id = {number}\nlisten_pg = '{listen_pg}'\nlisten_http = \
             '{listen_http}'\n"
        );
        std::fs::write(dir.join("safekeepers.toml"), peers).expect("a list of safekeepers");

        let config = [
            format!(
                "node_id = {number}\ntenant_id = '{TENANT}'\nauth_public_key = '{}'",
                issuer.verifier(TENANT).to_hex()
            ),
            format!(
                "token_file = '{0}/token'\nsafekeepers_file = '{0}/safekeepers.toml'\ndata_dir = \
                 '{0}/data'\nobject_store = '{0}/store'",
                dir.display()
            ),
            format!("listen_pg = '{listen_pg}'\nlisten_http = '{listen_http}'\n"),
        ];
        std::fs::write(dir.join("config"), config.join("\n")).expect("a configuration");

        let process = run(&dir);
        let node =
            Node { dir, listen_pg, listen_http, token, http: reqwest::Client::new(), process };
        node.ready().await;
        node
    }

    /// Stops the safekeeper cleanly and starts it again. Returns how long the stop took, and how
    /// long the start took until the safekeeper answered.
    pub async fn restart(&mut self) -> (Duration, Duration) {
        let start = Instant::now();
        self.stop();
        let stopped = start.elapsed();
        self.process = run(&self.dir);
        self.ready().await;
        (stopped, start.elapsed() - stopped)
    }

    fn stop(&mut self) {
        // SAFETY: a plain system call on our own child, which has not been reaped yet.
        unsafe { libc::kill(self.process.id() as i32, libc::SIGTERM) };
        self.process.wait().expect("it ends");
    }

    async fn ready(&self) {
        let url = format!("http://{}/healthz", self.listen_http);
        while self.http.get(&url).send().await.is_err() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    /// Its process id.
    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Its identity in a quorum.
    pub async fn member(&self) -> Member {
        let answer = self
            .http
            .get(format!("http://{}/v1/status", self.listen_http))
            .bearer_auth(&self.token)
            .send()
            .await;
        let status: Value = answer.expect("an answer").json().await.expect("a status");
        serde_json::from_value(
            json!({ "node_id": status["node_id"], "incarnation": status["incarnation"] }),
        )
        .expect("a member")
    }

    /// Makes a timeline.
    pub async fn create(&self, id: TimelineId, members: &[Member]) {
        let body = json!({
            "start_lsn": START.0,
            "prev_record_lsn": START.1,
            "system_id": 7,
            "pg_timeline_id": 1,
            "wal_segment_size": 1 << 24,
            "configuration": { "generation": 1, "members": members },
        });

        let url = format!("http://{}/v1/timelines/{id}", self.listen_http);
        let answer = self
            .http
            .put(url)
            .bearer_auth(&self.token)
            .json(&body)
            .send()
            .await
            .expect("an answer");
        assert!(answer.status().is_success(), "{}", answer.text().await.unwrap_or_default());
    }

    /// Leads a timeline in a new term.
    pub async fn lead(&self, id: TimelineId) -> Leader {
        let address = Address::Tcp(self.listen_pg.clone());
        let options = format!("timeline_id={id}");
        let client =
            Client::connect(&address, &[("user", "bench"), ("options", &options)], &self.token)
                .await
                .expect("a connection");
        let (reader, writer) =
            client.copy_both("START_PROPOSER").await.expect("a proposer's connection");

        let mut leader =
            Leader { reader, writer, generation: Generation(0), term: Term(0), end: Lsn(0) };
        let FromSafekeeper::Hello { .. } = leader.receive().await else { panic!("no hello") };
        let FromSafekeeper::Reply(Reply::Greeting { configuration, state }) =
            leader.receive().await
        else {
            panic!("no greeting")
        };

        (leader.generation, leader.term, leader.end) =
            (configuration.generation, Term(state.term.0 + 1), state.flush_lsn);
        let history = state.history.succeeded_by(leader.term, leader.end);
        leader.send(
            Request::Elected { generation: leader.generation, term: leader.term, history },
            Bytes::new(),
        );

        leader.flushed().await;
        leader
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.stop();
    }
}

fn run(dir: &Path) -> Child {
    let log = std::fs::File::create(dir.join("log")).expect("a log");
    let mut command = Command::new(harness::varve_binary());
    command.arg("safekeeper").arg("--config").arg(dir.join("config")).env("VARVE_LOG", "warn");
    command.stdout(Stdio::null()).stderr(log).spawn().expect("a safekeeper")
}

/// A leader without a Postgres.
pub struct Leader {
    reader: CopyReader,
    writer: CopyWriter,
    generation: Generation,
    term: Term,
    /// End of the WAL that it has sent.
    pub end: Lsn,
}

impl Leader {
    async fn receive(&mut self) -> FromSafekeeper {
        let message = self.reader.next().await.expect("an answer").expect("an answer");
        FromSafekeeper::decode(message).expect("a message")
    }

    fn send(&mut self, request: Request, wal: Bytes) {
        self.writer.put(b'd', |out| ToSafekeeper::Request { request, wal }.encode(out));
    }

    /// Queues an append with this WAL.
    pub fn append(&mut self, wal: &Bytes, commit_lsn: Lsn) {
        let from = self.end;
        self.end = Lsn(from.0 + wal.len() as u64);
        self.send(
            Request::Append {
                generation: self.generation,
                term: self.term,
                from,
                to: self.end,
                commit_lsn,
            },
            wal.clone(),
        );
    }

    /// Sends what is queued.
    pub async fn flush(&mut self) {
        self.writer.flush().await.expect("it takes WAL");
    }

    /// Sends what is queued, and waits for the next answer.
    pub async fn flushed(&mut self) -> Lsn {
        self.flush().await;
        self.answer().await
    }

    /// The next answer: how far WAL is durable.
    pub async fn answer(&mut self) -> Lsn {
        match self.receive().await {
            FromSafekeeper::Reply(Reply::Flushed { flush_lsn, .. }) => flush_lsn,
            other => panic!("{other:?}"),
        }
    }
}

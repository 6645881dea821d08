//! PgBouncer in front of stock Postgres: the peer of a node that relays its clients.

use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};

use harness::{eventually, query};

use crate::stock::Stock;

/// A running PgBouncer, which ends when this is dropped.
pub struct PgBouncer {
    pub url: String,
    process: Child,
    _dir: tempfile::TempDir,
}

impl PgBouncer {
    /// Starts it on the primary's host, which must be this thread's network. Each client keeps its
    /// session.
    pub fn start(stock: &Stock) -> PgBouncer {
        let dir = tempfile::Builder::new().prefix("varve-pgbouncer-").tempdir().expect("a folder");
        std::os::unix::fs::chown(dir.path(), harness::postgres_user(), None).expect("a folder");

        let (host, port) = (&stock.host, harness::free_port());
        let settings = format!(
            "[databases]\npostgres = host=127.0.0.1 port={} user=postgres\n[pgbouncer]\n\
             listen_addr = {host}\nlisten_port = {port}\nunix_socket_dir =\nauth_type = any\n\
             pool_mode = session\n",
            stock.port
        );
        let file = dir.path().join("pgbouncer.ini");
        std::fs::write(&file, settings).expect("settings");

        let mut command = Command::new("/usr/sbin/pgbouncer");
        harness::postgres_user().map(|user| command.uid(user));
        let process = command.arg(file).stderr(Stdio::null()).spawn();
        let process = process.expect("this part needs PgBouncer: 'apt install pgbouncer'");

        let url = format!("postgresql://postgres@{host}:{port}/postgres");
        let pgbouncer = PgBouncer { url, process, _dir: dir };
        eventually("PgBouncer answers", || query(&pgbouncer.url, "SELECT 1") == "1");
        pgbouncer
    }
}

impl Drop for PgBouncer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

//! A PgBouncer of a test's own: the peer of the proxy, and one of its clients.

use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};

use crate::{eventually, free_port, make_certificate, postgres_user, query};

/// A running PgBouncer, which ends when this is dropped.
pub struct PgBouncer {
    /// Its connection string. It offers TLS, and asks for no password.
    pub url: String,
    /// Its process.
    pub process: Child,
    _dir: tempfile::TempDir,
}

impl PgBouncer {
    /// Starts it at an address of this thread's network, in front of the `server` that these
    /// keywords describe, with further lines of `settings`. Each client keeps its session.
    pub fn start(host: &str, server: &str, settings: &str) -> PgBouncer {
        let dir = tempfile::Builder::new().prefix("varve-pgbouncer-").tempdir().expect("a folder");
        make_certificate(dir.path(), "-newkey ec -pkeyopt ec_paramgen_curve:P-256");
        for path in [dir.path(), &dir.path().join("key.pem")] {
            std::os::unix::fs::chown(path, postgres_user(), None).expect("Postgres's user");
        }

        let port = free_port();
        let settings = format!(
            "[databases]\npostgres = {server}\n[pgbouncer]\nlisten_addr = {host}\n\
             listen_port = {port}\nunix_socket_dir =\nauth_type = any\npool_mode = session\n\
             client_tls_sslmode = allow\nclient_tls_cert_file = cert.pem\n\
             client_tls_key_file = key.pem\n{settings}\n"
        );
        std::fs::write(dir.path().join("pgbouncer.ini"), settings).expect("settings");

        let program = std::env::var_os("VARVE_PGBOUNCER");
        let mut command = Command::new(program.expect("VARVE_PGBOUNCER is not set: run ./test"));
        postgres_user().map(|user| command.uid(user));
        // A session of its own, as a service and Varve's roles have. Linux shares the processor
        // among sessions, so in that of its clients it would be woken less often.
        // SAFETY: one system call, which touches nothing of the parent's.
        unsafe {
            command.pre_exec(|| {
                if libc::setsid() < 0 { Err(std::io::Error::last_os_error()) } else { Ok(()) }
            })
        };
        command.arg("pgbouncer.ini").current_dir(dir.path()).stderr(Stdio::null());

        let url = format!("postgresql://postgres@{host}:{port}/postgres?sslmode=disable");
        let pgbouncer = PgBouncer { url, process: command.spawn().expect("PgBouncer"), _dir: dir };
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

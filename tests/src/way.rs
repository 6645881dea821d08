//! Clients of the proxy.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use serde_json::Value;
use tokio_postgres::Client;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use crate::Cluster;

/// A program of the distribution's Postgres. Our own builds have no TLS.
pub fn tool_with_tls(name: &str) -> Command {
    let dir = std::env::var_os("VARVE_TEST_DISTRIBUTION_POSTGRES").filter(|dir| !dir.is_empty());
    let dir = dir.expect("VARVE_TEST_DISTRIBUTION_POSTGRES is not set: run ./test");
    let mut command = Command::new(PathBuf::from(dir).join("bin").join(name));
    command.env("LC_ALL", "C");
    command
}

/// Writes a certificate for 127.0.0.1 that vouches for itself into `dir`, as `cert.pem` and
/// `key.pem`. The `options` are those of `openssl req`.
pub fn make_certificate(dir: &Path, options: &str) {
    let request = "req -x509 -nodes -days 30 -subj /CN=test -addext subjectAltName=IP:127.0.0.1 \
                   -keyout key.pem -out cert.pem";
    let mut openssl = Command::new("openssl");
    openssl.args(request.split(' ').chain(options.split(' '))).current_dir(dir);
    assert!(openssl.output().expect("openssl runs").status.success(), "{options}");
}

/// For clients of `protocol` that trust the authority in this file.
pub fn tls_connector(authority: &Path, protocol: &str) -> TlsConnector {
    let mut roots = RootCertStore::empty();
    let authority = CertificateDer::from_pem_file(authority).expect("a certificate");
    roots.add(authority).expect("an authority");
    let builder = ClientConfig::builder_with_provider(wire::tls::PROVIDER.clone());
    let builder = builder.with_safe_default_protocol_versions().expect("versions of TLS");
    let mut config = builder.with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = vec![protocol.into()];
    Arc::new(config).into()
}

/// Lets this process have thousands of connections.
pub fn allow_many_files() {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: plain system calls with a pointer to a local variable.
    unsafe {
        libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit);
        limit.rlim_cur = limit.rlim_max;
        libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit);
    }
}

/// A connection string that leads through the proxy.
#[derive(Clone, Debug)]
pub struct Way(pub String);

impl Way {
    /// With further parameters, which count in place of earlier ones: `user=app&password=secret`.
    pub fn with(&self, parameters: &str) -> Way {
        Way(format!("{}&{parameters}", self.0))
    }

    /// Accepts only a server that the authority in this file vouches for, and that has ended TLS
    /// itself.
    pub fn verifying(&self, authority: &Path) -> Way {
        let file = authority.display();
        self.with(&format!("sslmode=verify-full&channel_binding=require&sslrootcert={file}"))
    }

    /// Without TLS.
    pub fn plain(&self) -> Way {
        self.with("sslmode=disable")
    }

    /// Through this host alone.
    pub fn at(&self, host: &str) -> Way {
        Way(self.0.replace(self.between("@", "/"), &format!("{host}:{}", self.port())))
    }

    /// The first `host:port`.
    pub fn address(&self) -> &str {
        self.between("@", "/").split(',').next().expect("a host")
    }

    /// The port.
    pub fn port(&self) -> &str {
        self.address().rsplit(':').next().expect("a port")
    }

    /// The role and its password.
    pub fn login(&self) -> (&str, &str) {
        self.between("://", "@").split_once(':').expect("a password")
    }

    /// The endpoint's id.
    pub fn endpoint(&self) -> &str {
        self.between("endpoint%3D", "&")
    }

    fn between(&self, before: &str, after: &str) -> &str {
        let rest = self.0.split_once(before).expect("a connection string of the proxy").1;
        rest.split(after).next().unwrap_or_default()
    }

    /// What psql prints for a statement, or its error.
    pub fn psql(&self, sql: &str) -> Result<String, String> {
        let output = tool_with_tls("psql").args([&self.0, "-XAtqwc", sql]).output();
        let output = output.expect("psql runs");
        let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    /// As [`Way::psql`], for a statement that must succeed.
    #[track_caller]
    pub fn sql(&self, sql: &str) -> String {
        self.psql(sql).expect(sql)
    }

    /// Demands that a login fails with these words.
    #[track_caller]
    pub fn is_refused_with(&self, words: &str) {
        let error = self.psql("SELECT").expect_err(words);
        assert!(error.contains(words), "{error}");
    }

    /// A session without TLS.
    pub async fn connect(&self) -> Result<Client, tokio_postgres::Error> {
        Cluster::connect(&self.plain().0).await
    }
}

impl Cluster {
    /// The way to the primary of a branch.
    pub fn way(&self, branch: &str) -> Way {
        Way(self.varve(&["connection-string", "--proxy", branch]))
    }

    /// Writes what `varve ca` prints into a file.
    pub fn authority_file(&self) -> PathBuf {
        let file = self.dir.with_file_name("ca.pem");
        std::fs::write(&file, self.varve(&["ca"])).expect("a file");
        file
    }

    /// Adds lines at the top of `cluster.toml`.
    pub fn add_settings(&self, lines: &str) {
        let settings = std::fs::read_to_string(self.dir.join("cluster.toml")).expect("settings");
        let settings = format!("{lines}\n{settings}");
        wire::durable_file::replace(&self.dir, "cluster.toml", settings.as_bytes())
            .expect("settings");
    }

    /// The value of the metric `varve_proxy_NAME`.
    pub fn proxy_figure(&self, name: &str) -> u64 {
        let all = crate::fetch(&self.process("control-plane"), "metrics/node");
        crate::metric(&all, &format!("varve_proxy_{name}{{process=\"proxy\"}}"))
    }

    /// The entry of a branch's primary in `varve endpoint list`.
    pub fn endpoint(&self, branch: &str) -> Value {
        let project = branch.split_once(':').map_or("default", |(project, _)| project);
        let all = self.json(&["endpoint", "list", "--project", project]);
        let name = branch.rsplit(':').next();
        let is_meant = |one: &&Value| one["branch"].as_str() == name || one["branch"] == branch;
        let found = all.as_array().into_iter().flatten().find(is_meant);
        found.cloned().unwrap_or_else(|| panic!("no {branch} in {all:#}"))
    }

    /// Waits until the primary of a branch sleeps.
    pub fn await_sleep(&self, branch: &str) {
        crate::eventually(&format!("{branch} sleeps"), || {
            std::thread::sleep(std::time::Duration::from_millis(100));
            self.endpoint(branch)["state"] == "asleep"
        });
    }
}

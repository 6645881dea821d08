//! Clusters on the stores of Azure and Google, and on one with TLS. `varve store check` tries each.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use bucket::testing::Weed;
use bucket::testing::azurite::Azurite;
use bucket::testing::google::Google;
use harness::{Cluster, Hosts, Ledger, OUTSIDE, in_own_network};
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// Checks the store, backs up to it, and loses the hosts of the primary and of the pageserver.
async fn survives_failovers(mut hosts: Hosts) {
    let store = hosts.object_store.clone();
    let check = hosts.varve(1, &["store", "check", &store, "--json"]);
    let check: Value = serde_json::from_str(&check).expect("JSON");
    assert!(check["ok"] == true && check["speed"]["one_stream"]["upload"].as_u64() > Some(0));

    let urls = Vec::from_iter(hosts.running().into_iter().map(|host| hosts.url(host)));
    let ledger = Ledger::start_persistent(&urls, 3, Duration::from_millis(20)).await;
    ledger.progress(20).await;
    // Without a row, Postgres writes nothing to the program, which may have ended already.
    let environment = "COPY (SELECT LIMIT 0) TO PROGRAM '! env | grep -qE \"AZURE|GOOGLE\"'";
    hosts.varve(1, &["psql", "-c", environment]);

    for process in ["endpoint-main", "pageserver"] {
        let host = hosts.host_of(process);
        hosts.kill(host);
        hosts.commit_through(hosts.running()[0]).await;
        ledger.progress(20).await;
        hosts.boot(host);
        hosts.await_ready();
    }
    ledger.check(&hosts.url(1)).await;

    hosts.varve(1, &["backup", "set", &format!("{store}-backups")]);
    hosts.varve(1, &["backup", "now"]);
    hosts.varve(1, &["backup", "verify"]);
}

#[test]
fn hosts_fail_over_on_the_mock_of_google() {
    in_own_network(async {
        let hosts = Hosts::with_bridge();
        let google = Google::start_at(OUTSIDE).await.expect("a server");
        survives_failovers(hosts.install_on("gs://varve/hosts", google.environment())).await;
    });
}

#[test]
#[ignore = "needs Azurite: cargo xtask azure"]
fn hosts_fail_over_on_azurite() {
    in_own_network(async {
        let hosts = Hosts::with_bridge();
        let azurite = Azurite::start_at(OUTSIDE).await.expect("a server");
        survives_failovers(hosts.install_on("az://varve/hosts", azurite.environment())).await;
    });
}

/// Ends TLS for the server at `behind`, with a certificate of the private authority `ca.crt` in
/// `dir`. Returns its own address.
async fn add_tls(behind: String, dir: &std::path::Path) -> String {
    let new = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2";
    for arguments in [
        "-subj /CN=authority -keyout ca.key -out ca.crt",
        "-subj /CN=store -keyout key -out crt -CA ca.crt -CAkey ca.key \
         -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1",
    ] {
        let mut openssl = Command::new("openssl");
        openssl.args(new.split(' ')).args(arguments.split(' ')).current_dir(dir);
        assert!(openssl.output().expect("openssl").status.success());
    }
    let chain = vec![CertificateDer::from_pem_file(dir.join("crt")).expect("a certificate")];
    let key = PrivateKeyDer::from_pem_file(dir.join("key")).expect("a key");
    let config = ServerConfig::builder_with_provider(wire::tls::PROVIDER.clone());
    let config = config.with_safe_default_protocol_versions().expect("versions of TLS");
    let config = config.with_no_client_auth().with_single_cert(chain, key);
    let acceptor = TlsAcceptor::from(Arc::new(config.expect("settings")));

    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let url = format!("https://{}", listener.local_addr().expect("an address"));
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let accepting = acceptor.accept(client);
            let connecting = TcpStream::connect(behind.clone());
            tokio::spawn(async move {
                tokio::io::copy_bidirectional(&mut accepting.await?, &mut connecting.await?).await
            });
        }
    });
    url
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_with_a_private_authority_is_used_once_that_is_trusted() {
    let weed = Weed::start().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut environment = weed.environment().map(|(name, value)| (name.to_owned(), value)).to_vec();
    environment[0].1 = add_tls(environment[0].1.replace("http://", ""), dir.path()).await;
    environment.push(("AWS_CA_BUNDLE".into(), dir.path().join("ca.crt").display().to_string()));
    let server = environment[0].1.clone();

    let cluster = Cluster::start_with(&["--object-store", "s3://varve/tls"], environment);
    cluster.sql("main", "CREATE TABLE t AS SELECT 7");
    cluster.restart_cold();
    assert_eq!(cluster.sql("main", "TABLE t"), "7");

    // Neither credentials of their own nor another address make the same server another place.
    let file = dir.path().join("credentials").display().to_string();
    let keys = "aws_access_key_id = a\naws_secret_access_key = b";
    let without_tls = weed.environment().map(|(name, value)| format!("{name} = {value}\n"));
    for text in [format!("{keys}\nendpoint_url = {server}/\n"), without_tls[..3].concat()] {
        std::fs::write(&file, text).expect("a file");
        let inside = ["backup", "set", "s3://varve/tls/backups", "--credentials-file", &file];
        let (_, said) = cluster.refused(&inside);
        assert!(said.contains("lost together"), "{said}");
    }

    // The worker of this operation needs the store's variables, which other workers do not get.
    cluster.varve(&["backup", "set", "s3://varve/backups"]);
    cluster.varve(&["backup", "now"]);
    cluster.varve(&["project", "restore", "default", "--from-backup", "--name", "old"]);
    assert_eq!(cluster.sql("old:main", "TABLE t"), "7");

    cluster.varve(&["store", "check", "s3://varve/tls"]);
    let mut check = cluster.command(&["store", "check", "s3://varve/tls"]);
    let said = check.env("AWS_CA_BUNDLE", "/dev/null").output().expect("varve runs").stderr;
    assert!(String::from_utf8_lossy(&said).contains("handshake fails (AWS_CA_BUNDLE names no"));
}

/// What it left would be private to its user, who may not be the cluster's.
#[test]
fn the_check_of_a_folder_leaves_nothing_there() {
    let cluster = Cluster::start(&[]);
    let folder = tempfile::tempdir().expect("a directory");
    cluster.varve(&["store", "check", &folder.path().display().to_string()]);
    assert_eq!(std::fs::read_dir(folder.path()).expect("a directory").count(), 0);
}

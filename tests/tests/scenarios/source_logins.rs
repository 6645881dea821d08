//! A source is named, and logged in to, in the ways that libpq has.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::process::Command;

use harness::source::{PASSWORD, ROWS, Source};
use harness::{Cluster, postgres_user};

/// The server's certificate and the client's are signed as in Postgres's manual, which gives them
/// version 1 before OpenSSL 3.2.
const CERTIFICATES: &str = "umask 077
    new='openssl req -new -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256'
    $new -x509 -subj /CN=root -keyout root.key -out root.crt
    for name in source mover; do
        $new -subj /CN=$name -keyout $name.key |
            openssl x509 -req -sha384 -CA root.crt -CAkey root.key -CAcreateserial -out $name.crt
    done";

/// Only the distribution's Postgres has TLS.
#[test]
fn a_service_with_a_password_file_and_a_certificate_is_followed_over_tls() {
    let source = Source::new("max_slot_wal_keep_size = 1GB");
    let home = source.path("");
    let made = Command::new("sh").args(["-ec", CERTIFICATES]).current_dir(&home).output().unwrap();
    assert!(made.status.success(), "{made:?}");
    for name in ["root.crt", "source.crt", "source.key"] {
        chown(source.path(name), postgres_user(), None).unwrap();
    }
    let hba = "host all admin 127.0.0.1/32 trust
               hostssl all,replication all 127.0.0.1/32 scram-sha-256 clientcert=verify-full";
    fs::write(source.path("data/pg_hba.conf"), hba).unwrap();
    source.configure(
        "ssl = on\nssl_ca_file = '../root.crt'\nssl_cert_file = '../source.crt'\n\
         ssl_key_file = '../source.key'",
    );
    source.stop("fast");
    source.start();

    let service = format!(
        "[shop]\nhost=source.invalid\nhostaddr=127.0.0.1\nport={}\ndbname=app\n\
         sslcert={home}/mover.crt\nsslkey={home}/mover.key\nchannel_binding=require",
        source.port
    );
    fs::write(source.path(".pg_service.conf"), service).unwrap();
    fs::write(source.path(".pgpass"), format!("source.invalid:*:app:mover:{PASSWORD}")).unwrap();
    fs::set_permissions(source.path(".pgpass"), fs::Permissions::from_mode(0o600)).unwrap();

    let cluster = Cluster::start(&[]);
    let import = |options: &str, expected: &str| {
        let text = format!("service=shop {options}");
        let mut command = cluster.command(&["import", &text, "--project", "prod", "--follow"]);
        let output = command.env("HOME", &home).env("PGUSER", "mover").output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(
            said.contains(expected) && output.status.success() == expected.is_empty(),
            "{said}"
        );
    };
    import("sslcertmode=disable", "requires a valid client certificate");
    import(&format!("sslkey='{home}/root.key'"), "not the key of sslcert");
    import("require_auth=md5", "require_auth rules out");
    import("user=admin", "channel_binding=require rules out");
    import("gssencmode=require", "gssencmode");
    import("require_auth=scram-sha-256", "");

    // TLS 1.2 signs its handshake in another way.
    source.configure("ssl_max_protocol_version = 'TLSv1.2'");
    source.stop("fast");
    source.start();
    source.sql("INSERT INTO t VALUES (2)");
    import("", "");
    assert_eq!(cluster.rows_of_new("prod:test"), "1,2");

    source.sql("GRANT pg_read_all_data TO mover");
    let mut dump = cluster.command(&["import", "service=shop", "--project", "dumped", "--dump"]);
    assert!(dump.env("HOME", &home).env("PGUSER", "mover").status().unwrap().success());
    assert_eq!(cluster.sql("dumped:main", ROWS), "1,2");
    let key = fs::read_to_string(source.path("mover.key")).unwrap();
    let mut seen = cluster.files_with("", key.lines().nth(1).unwrap());
    seen.retain(|file| !file.contains("/endpoint-prod"));
    assert_eq!(seen, [""; 0]);
}

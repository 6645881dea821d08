//! How the S3 client deals with lines that are slow, stall or break, what it says when a server
//! refuses, and where it takes its credentials from.
//!
//! The client only talks to small servers of this file, on loopback. The metadata service of cloud
//! machines is switched off, and any endpoint that a test does not name is a closed port on
//! loopback.

#![expect(clippy::unwrap_used, reason = "tests: the lint's own exception does not reach helpers")]

use std::process::{Command, Output};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bucket::outage::Cause;
use bucket::testing::server_at;
use bucket::{Bucket, BucketError, Credentials, Put, open, open_with};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use types::HasCause as _;

/// How a server takes the bodies of requests.
#[derive(Clone, Copy)]
struct Line {
    bytes_per_second: usize,
    /// After this many bytes of a body...
    breaks_at: usize,
    /// ...nothing more is read (`None`), or the connection is closed, this many times.
    breaks: Option<usize>,
}

const FAST: Line = Line { bytes_per_second: 1 << 30, breaks_at: usize::MAX, breaks: None };

/// For each request, its first line with all headers, in lower case.
type Heads = Arc<Mutex<Vec<String>>>;

/// Starts a server that answers each request with the body, or whole [`response`], that `answer`
/// makes of its head. Returns its address and the heads of all requests that it has answered.
async fn serve(
    line: Line,
    answer: impl Fn(&str) -> String + Send + Sync + 'static,
) -> (String, Heads) {
    let socket = TcpSocket::new_v4().unwrap();
    // Keep the buffer small: to the client, bytes that wait in it seem to have arrived.
    socket.set_recv_buffer_size(64 << 10).unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let listener: TcpListener = socket.listen(16).unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());

    let heads = Heads::default();
    let answer = Arc::new(answer);
    let broken = Arc::new(Mutex::new(0));
    let seen = heads.clone();

    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let seen = seen.clone();
            let answer = answer.clone();
            let broken = broken.clone();
            tokio::spawn(async move {
                let mut stream = BufReader::with_capacity(32 << 10, stream);
                while let Some(head) = receive(&mut stream, line, &broken).await {
                    let body = answer(&head);
                    seen.lock().push(head);
                    let text = if body.starts_with("HTTP/") { body } else { response(200, &body) };
                    stream.write_all(text.as_bytes()).await.unwrap();
                }
            });
        }
    });
    (url, heads)
}

fn response(status: u16, body: &str) -> String {
    format!(
        "HTTP/1.1 {status} -\r\nx-amz-bucket-region: eu-west-3\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    )
}

fn refusal(status: u16, code: &str) -> String {
    response(status, &format!("<Error><Code>{code}</Code><Message>no</Message></Error>"))
}

/// The head of the next request, when all of its body has arrived; `None` when the connection ends.
async fn receive(
    stream: &mut BufReader<TcpStream>,
    line: Line,
    broken: &Mutex<usize>,
) -> Option<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if stream.read_line(&mut head).await.ok()? == 0 {
            return None;
        }
    }

    let head = head.to_lowercase();
    let length = head
        .split("\r\ncontent-length: ")
        .nth(1)
        .and_then(|rest| rest.lines().next()?.parse().ok())
        .unwrap_or(0);

    if head.contains("expect: 100-continue") {
        stream.write_all(b"HTTP/1.1 100 Continue\r\n\r\n").await.ok()?;
    }

    let mut buffer = vec![0; 32 << 10];
    let mut read = 0;
    let started = Instant::now();
    while read < length {
        if read >= line.breaks_at {
            match line.breaks {
                None => std::future::pending().await,
                Some(times) if *broken.lock() < times => {
                    *broken.lock() += 1;
                    return None;
                }
                Some(_) => {}
            }
        }

        let len = buffer.len().min(length - read);
        stream.read_exact(&mut buffer[..len]).await.ok()?;
        read += len;
        let due = Duration::from_secs_f64(read as f64 / line.bytes_per_second as f64);
        tokio::time::sleep(due.saturating_sub(started.elapsed())).await;
    }
    Some(head)
}

#[tokio::test]
async fn the_key_in_an_address_goes_with_each_request_that_needs_it_and_into_no_message() {
    let (url, heads) = serve(FAST, |_| String::new()).await;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, format!("{}\n", "00".repeat(32))).unwrap();
    let customer = format!("encryption-customer-key: {}=", "a".repeat(43));
    for (option, header, requests) in [
        ("kms-key=mine".into(), "encryption-aws-kms-key-id: mine", 2),
        (format!("key-file={}", file.path().display()), &customer, 3),
    ] {
        let store = server_at(&url, &format!("p?{option}"), Duration::from_secs(5));
        store.put_if_absent("a", Bytes::new()).await.unwrap();
        store.put("a", Bytes::new()).await.unwrap();
        store.get("a").await.unwrap();

        let heads = std::mem::take(&mut *heads.lock());
        assert_eq!(
            heads.iter().filter(|head| head.contains(header)).count(),
            requests,
            "{heads:?}"
        );
        assert!(heads[0].contains("if-none-match") && !heads[1].contains("if-none-match"));
        assert!(heads[0].contains("/varve/p/a") && !store.address().contains("AAAA"));
    }
}

#[tokio::test]
async fn an_upload_may_take_as_long_as_it_moves() {
    let (url, heads) = serve(Line { bytes_per_second: 2 << 20, ..FAST }, |_| String::new()).await;
    let timeout = Duration::from_millis(1500);
    let started = Instant::now();

    let put =
        server_at(&url, "slow", timeout).put_if_absent("layer", vec![7; 12 << 20].into()).await;

    assert_eq!(put, Ok(Put::Created));
    assert!(started.elapsed() > 3 * timeout, "it was too fast to show anything");
    assert_eq!(heads.lock().len(), 1, "at the first attempt");
}

#[tokio::test]
async fn a_time_limit_does_not_count_the_time_in_which_an_object_arrives() {
    let timeout = Duration::from_millis(1500);
    for (piece_len, sent, arrives) in [(8192, 30, true), (8192, 20, false), (1, 30, false)] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(async move {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            receive(&mut stream, FAST, &Mutex::new(0)).await.unwrap();
            let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", 30 * piece_len);
            stream.write_all(head.as_bytes()).await.unwrap();
            for _ in 0..sent {
                tokio::time::sleep(timeout / 15).await;
                let _ = stream.write_all(&vec![7; piece_len]).await;
            }
            std::future::pending::<()>().await;
        });

        let store = server_at(&url, "slow", Duration::from_secs(60));
        let read = bucket::within(&store, timeout, store.get("catalog")).await;
        assert_eq!(read.ok(), arrives.then(|| Ok(vec![7; 30 * piece_len].into())));
    }
}

#[tokio::test]
async fn an_upload_that_stands_still_ends() {
    let (url, _) = serve(Line { breaks_at: 1 << 20, ..FAST }, |_| String::new()).await;
    let store = server_at(&url, "stalled", Duration::from_millis(500));

    let put = tokio::time::timeout(
        Duration::from_secs(60),
        store.put_if_absent("layer", vec![7; 12 << 20].into()),
    )
    .await
    .expect("it ends");

    std::assert_matches!(
        &put,
        Err(BucketError::Unavailable(reason)) if reason.contains("no data was")
    );
}

#[tokio::test]
async fn an_upload_that_is_cut_off_is_repeated() {
    let (url, heads) =
        serve(Line { breaks_at: 1 << 20, breaks: Some(2), ..FAST }, |_| String::new()).await;
    let put = server_at(&url, "cut", Duration::from_secs(30))
        .put_if_absent("layer", vec![7; 12 << 20].into())
        .await;

    assert_eq!((put, heads.lock().len()), (Ok(Put::Created), 1));
}

/// Lists the store at `url`, and checks that the error is one short sentence with the address and
/// the `expected` cause.
async fn assert_outage(url: String, expected: Cause) {
    let text =
        server_at(&url, "p", Duration::from_secs(5)).list("", 1).await.unwrap_err().to_message();
    assert_eq!(text.known_cause().unwrap().code, expected.code(), "{text}");
    assert!(
        text.contains(&format!("s3://varve/p at {url} "))
            && text.len() < 300
            && !text.contains(['{', '\n']),
        "{text}"
    );
    assert!(expected != Cause::WrongRegion || text.contains("eu-west-3"), "{text}");
}

#[tokio::test]
async fn each_refusal_is_one_sentence_with_address_and_cause() {
    let cases = [
        (refusal(403, "AccessDenied"), Cause::Denied),
        (refusal(403, "SignatureDoesNotMatch"), Cause::CredentialsRejected),
        (refusal(400, "ExpiredToken"), Cause::CredentialsRejected),
        (refusal(403, "RequestTimeTooSkewed"), Cause::ClockSkew),
        (refusal(404, "NoSuchBucket"), Cause::NoBucket),
        (response(404, "not here"), Cause::NoBucket),
        (refusal(301, "PermanentRedirect"), Cause::WrongRegion),
        (refusal(503, "SlowDown"), Cause::Throttled),
        (refusal(507, "XMinioStorageFull"), Cause::Full),
        (response(502, "<html>\nBad Gateway\n</html>"), Cause::ServerError),
        (response(200, "<html>Welcome</html>"), Cause::NotS3),
    ];

    let check = async |(answer, cause): (String, Cause)| {
        assert_outage(serve(FAST, move |_| answer.clone()).await.0, cause).await
    };
    futures::future::join_all(cases.map(check)).await;
}

#[tokio::test]
async fn a_connection_that_fails_is_one_sentence_with_address_and_cause() {
    // Bound, so that it stays ours, and not listening.
    let closed = TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();

    let plain = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let without_tls = format!("https://{}", plain.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = plain.accept().await {
            stream.write_all(response(400, "").as_bytes()).await.unwrap();
            let _ = stream.read_to_end(&mut Vec::new()).await;
        }
    });

    let refused = format!("http://{}", closed.local_addr().unwrap());
    tokio::join!(
        assert_outage(refused, Cause::ConnectionRefused),
        assert_outage(without_tls, Cause::Tls)
    );
}

/// Cloudflare R2 takes one write a second for each key.
#[tokio::test]
async fn a_write_waits_while_its_key_is_throttled() {
    // More refusals than the client's own three attempts, for a put and then for a deletion.
    let requests = Mutex::new(0);
    let (url, _) = serve(FAST, move |head| {
        let mut requests = requests.lock();
        *requests += 1;
        match (*requests % 4, head.starts_with("put")) {
            (0, true) => refusal(412, "PreconditionFailed"),
            (0, false) => String::new(),
            _ => refusal(429, "TooManyRequests"),
        }
    })
    .await;

    let store = server_at(&url, "p", Duration::from_secs(30));
    assert_eq!(store.put_if_absent("key", Bytes::new()).await, Ok(Put::Exists));
    assert_eq!(store.delete("key").await, Ok(()));
}

/// The answers that the clients of Azure and Google would take for something else.
#[tokio::test]
async fn only_a_clouds_own_words_say_that_an_object_exists_or_does_not() {
    let open = async |answer: String| {
        let (url, _) = serve(FAST, move |_| answer.clone()).await;
        let text = format!("AccountName=a;AccountKey=a2V5;BlobEndpoint={url}");
        let own = Credentials { azure_storage_connection_string: Some(text), ..Default::default() };
        open_with("az://varve/p", Some(&own)).await.unwrap()
    };
    let absent = open(refusal(404, "BlobNotFound")).await.get("a").await;
    assert_eq!(absent, Err(BucketError::NotFound("a".into())));
    let exists = open(refusal(409, "BlobAlreadyExists")).await;
    assert_eq!(exists.put_if_absent("a", Bytes::new()).await, Ok(Put::Exists));

    let part =
        "--b\r\n\r\nHTTP/1.1 409 No\r\nx-ms-error-code: BlobImmutableDueToPolicy\r\n\r\n--b--";
    let batch = response(202, part).replace("x-amz-bucket-region: eu", "content-type: multipart/");
    std::assert_matches!(open(batch).await.delete("a").await, Err(BucketError::Refused(_)));

    for (answer, cause) in [
        (response(404, "a proxy's page"), Cause::NoBucket),
        (refusal(404, "ContainerNotFound"), Cause::NoBucket),
        (refusal(409, "ContainerBeingDeleted"), Cause::NoBucket),
        (refusal(403, "AuthenticationFailed"), Cause::CredentialsRejected),
        (refusal(403, "AuthorizationPermissionMismatch"), Cause::Denied),
        (refusal(503, "ServerBusy"), Cause::Throttled),
    ] {
        let store = open(answer).await;
        let put = store.put_if_absent("a", Bytes::new()).await;
        for error in [store.get("a").await.err(), put.err(), store.delete("a").await.err()] {
            assert_eq!(error.unwrap().known_cause().unwrap().code, cause.code());
        }
        assert_eq!(store.is_throttling(), cause == Cause::Throttled);
    }
}

/// Puts two objects, four seconds apart unless `SECONDS` says otherwise, in a process that has only
/// this environment.
async fn put_two(environment: Vec<(&'static str, String)>) -> Output {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(std::env::current_exe().unwrap());

    command.args(["--exact", "two_objects", "--ignored", "--nocapture"]).env_clear();
    command.env("HOME", dir.path()).env("AWS_EC2_METADATA_DISABLED", "true");
    for address in ["AWS_ENDPOINT_URL", "AWS_EC2_METADATA_SERVICE_ENDPOINT"] {
        command.env(address, "http://127.0.0.1:9");
    }
    command.envs(environment);

    tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap()
}

#[tokio::test]
#[ignore = "the process that the tests beside it start"]
async fn two_objects() {
    let bucket = open("s3://varve/roles").await.unwrap_or_else(|error| panic!("{error}"));
    let seconds = std::env::var("SECONDS").map_or(4, |text| text.parse().unwrap());
    for key in ["1", "2"] {
        bucket.put_if_absent(key, Bytes::from_static(b"x")).await.unwrap();
        tokio::time::sleep(Duration::from_secs(if key == "1" { seconds } else { 0 })).await;
    }
}

/// The time `seconds` from now, in RFC 3339.
fn in_seconds(seconds: u64) -> String {
    let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + seconds;
    let output = Command::new("date")
        .args(["-u", "-d", &format!("@{time}"), "+%Y-%m-%dT%H:%M:%SZ"])
        .output()
        .unwrap();
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// Whose signature each request to S3 had.
fn signers(heads: &Heads) -> Vec<String> {
    let heads = heads.lock();
    heads
        .iter()
        .filter_map(|head| Some(head.split("credential=").nth(1)?.split('/').next()?.to_owned()))
        .collect()
}

/// Temporary credentials: the first expire in two seconds.
fn issue(count: &Mutex<u32>) -> (String, String) {
    let mut count = count.lock();
    *count += 1;
    (format!("KEY{count}"), in_seconds(if *count == 1 { 2 } else { 3600 }))
}

#[tokio::test]
async fn a_containers_credentials_are_renewed() {
    let (s3, heads) = serve(FAST, |_| String::new()).await;
    let count = Mutex::new(0);
    let (container, _) = serve(FAST, move |_| {
        let (key, end) = issue(&count);
        format!(
            "{{\"AccessKeyId\": \"{key}\", \"SecretAccessKey\": \"s\", \"Token\": \"t\", \
             \"Expiration\": \"{end}\"}}"
        )
    })
    .await;

    let credentials = format!("{container}/credentials");
    let output = put_two(vec![
        ("AWS_ENDPOINT_URL_S3", s3),
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", credentials),
    ])
    .await;

    assert!(output.status.success(), "{output:?}");
    let signers = signers(&heads);
    assert!(signers.len() == 2 && signers[1] != "key1", "{signers:?}");
}

#[tokio::test]
async fn a_web_identity_takes_its_role_again() {
    let (s3, heads) = serve(FAST, |_| String::new()).await;
    let count = Mutex::new(0);
    let (sts, _) = serve(FAST, move |_| {
        let (key, end) = issue(&count);
        format!(
            "<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>\
             <AccessKeyId>{key}</AccessKeyId><SecretAccessKey>s</SecretAccessKey>\
             <SessionToken>t</SessionToken><Expiration>{end}</Expiration></Credentials>\
             </AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>"
        )
    })
    .await;

    let token = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(token.path(), "token").unwrap();
    let environment = vec![
        ("AWS_ENDPOINT_URL_S3", s3),
        ("AWS_ENDPOINT_URL_STS", sts),
        ("AWS_ROLE_ARN", "arn:aws:iam::123456789012:role/varve".into()),
        ("AWS_WEB_IDENTITY_TOKEN_FILE", token.path().display().to_string()),
    ];

    let output = put_two(environment).await;

    assert!(output.status.success(), "{output:?}");
    let signers = signers(&heads);
    assert!(signers.len() == 2 && signers[1] != "key1", "{signers:?}");
}

#[tokio::test]
async fn a_profile_has_keys() {
    let (s3, heads) = serve(FAST, |_| String::new()).await;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(
        file.path(),
        "[profile store]\naws_access_key_id = FILE\naws_secret_access_key = s\n",
    )
    .unwrap();

    let profile = vec![
        ("AWS_CONFIG_FILE", file.path().display().to_string()),
        ("AWS_PROFILE", "store".into()),
        ("AWS_ENDPOINT_URL", s3),
    ];
    let output = put_two(profile).await;

    assert!(output.status.success(), "{output:?}");
    assert_eq!(signers(&heads), ["file", "file"]);
    assert!(
        heads.lock()[0].starts_with("put /varve/roles/1"),
        "a server of one's own has no host name for each bucket"
    );
}

#[tokio::test]
async fn a_profile_that_another_program_renews_is_read_again() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().display().to_string();
    let write = move |key: &str| {
        let text = format!("[default]\naws_access_key_id = {key}\naws_secret_access_key = s\n");
        std::fs::write(file.path(), text).unwrap();
        String::new()
    };
    write("OLD");
    let (s3, heads) = serve(FAST, move |_| write("NEW")).await;

    let environment = vec![
        ("AWS_SHARED_CREDENTIALS_FILE", path),
        ("AWS_ENDPOINT_URL", s3),
        ("SECONDS", "26".into()),
    ];
    let output = put_two(environment).await;

    assert!(output.status.success(), "{output:?}");
    assert_eq!(signers(&heads), ["old", "new"]);
}

#[tokio::test]
async fn a_mistake_in_a_variable_is_named() {
    let (url, _) = serve(FAST, |_| refusal(403, "SignatureDoesNotMatch")).await;
    for (name, value, words) in [
        ("AWS_REGION", "eu-central-1 # Frankfurt", "AWS_REGION has a comment"),
        ("AWS_SECRET_ACCESS_KEY", "s\u{a0}s", "AWS_SECRET_ACCESS_KEY contains"),
        ("AWS_CA_BUNDLE", "/missing", "it rejects the credentials"),
        ("AWS_ENDPOINT_URL_S3", "127.0.0.1:1", "needs https:// or http://"),
    ] {
        let keys = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(|name| (name, "k".into()));
        let more = [("AWS_ENDPOINT_URL", url.clone()), (name, value.into())];
        let output = put_two([keys, more].concat()).await;
        assert!(String::from_utf8_lossy(&output.stderr).contains(words), "{output:?}");
    }
}

#[tokio::test]
async fn without_credentials_nothing_starts() {
    let (url, heads) = serve(FAST, |_| String::new()).await;
    let output = put_two(vec![("AWS_ENDPOINT_URL", url)]).await;
    let text = String::from_utf8_lossy(&output.stderr).into_owned()
        + &String::from_utf8_lossy(&output.stdout);
    assert!(!output.status.success() && text.contains("AWS_ACCESS_KEY_ID"), "{text}");
    assert_eq!(heads.lock().len(), 0);
}

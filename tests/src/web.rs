//! HTTP requests from tests that have no runtime of their own.

use std::path::Path;
use std::sync::LazyLock;

use reqwest::Client;
use serde_json::Value;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;

use crate::{Cluster, TIMEOUT, tls_connector};

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().expect("a runtime"));

/// A server that speaks JSON, and the headers that each request to it has.
#[derive(Clone)]
pub struct Web {
    /// What each path is appended to.
    pub url: String,
    headers: Vec<(String, String)>,
    client: Client,
}

impl Web {
    /// Without headers.
    pub fn at(url: String) -> Web {
        let client = Client::builder().no_proxy().timeout(2 * TIMEOUT).build();
        Web { url, headers: Vec::new(), client: client.expect("a client") }
    }

    /// A server with TLS, for which the authority in this file vouches. Our client has no TLS, so
    /// it goes through a tunnel.
    pub fn with_tls(host: &str, port: u16, authority: &Path, prefix: &str) -> Web {
        let listener = RUNTIME.block_on(TcpListener::bind("127.0.0.1:0")).expect("a port");
        let url = format!("http://{}{prefix}", listener.local_addr().expect("an address"));
        let web = Web::at(url).with("Host", &format!("{host}:{port}"));
        let connector = tls_connector(authority, "http/1.1");
        let host = host.to_owned();
        RUNTIME.spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                let socket = TcpStream::connect((&*host, port)).await.expect("a connection");
                let name = host.clone().try_into().expect("a name");
                let mut server = connector.connect(name, socket).await.expect("TLS");
                tokio::spawn(async move { copy_bidirectional(&mut client, &mut server).await });
            }
        });
        web
    }

    /// With one more header, or another value for it.
    pub fn with(&self, name: &str, value: &str) -> Web {
        let mut web = self.clone();
        web.headers.retain(|(other, _)| other != name);
        web.headers.push((name.into(), value.into()));
        web
    }

    /// The status and the body of the answer, if all of it arrives. `request` is a method and a
    /// path. A `body` of `null` is not sent.
    pub fn send(&self, request: &str, body: Value) -> reqwest::Result<(u16, Value)> {
        let request = self.request(request, &body);
        RUNTIME.block_on(async {
            let answer = request.send().await?;
            Ok((answer.status().as_u16(), answer.json().await?))
        })
    }

    /// As [`Web::send`], for an answer of any format.
    pub fn send_for_text(&self, request: &str, body: Value) -> reqwest::Result<(u16, String)> {
        let request = self.request(request, &body);
        RUNTIME.block_on(async {
            let answer = request.send().await?;
            Ok((answer.status().as_u16(), answer.text().await?))
        })
    }

    fn request(&self, request: &str, body: &Value) -> reqwest::RequestBuilder {
        let (method, path) = request.split_once(' ').expect("a method and a path");
        let method = method.parse().expect("a method");
        let mut request = self.client.request(method, format!("{}{path}", self.url));
        for (name, value) in &self.headers {
            request = request.header(name, value);
        }
        if body.is_null() { request } else { request.json(body) }
    }

    /// What is at `path`, as text.
    pub fn page(&self, path: &str) -> String {
        let request = self.client.get(format!("{}{path}", self.url));
        RUNTIME
            .block_on(async { request.send().await?.error_for_status()?.text().await })
            .expect(path)
    }

    /// As [`Web::send`], for a request that must succeed.
    #[track_caller]
    pub fn call(&self, request: &str, body: Value) -> Value {
        let (status, answer) = self.send(request, body).expect(request);
        assert!(status < 300, "{request}: {status} {answer:#}");
        answer
    }

    /// As [`Web::call`], with `GET`.
    #[track_caller]
    pub fn get(&self, path: &str) -> Value {
        self.call(&format!("GET {path}"), Value::Null)
    }
}

impl Cluster {
    /// The management API below `prefix`, with a new key. `key` has the arguments for that.
    pub fn api(&self, prefix: &str, key: &[&str]) -> Web {
        let secret = self.varve(&[&["api-key", "create"], key].concat());
        let url = self.json(&["status"])["api"].as_str().expect("an address").to_owned();
        Web::at(url + prefix).with("Authorization", &format!("Bearer {secret}"))
    }
}

//! Times requests to the control plane, without the cost of starting a `varve` command for each.

use std::time::{Duration, Instant};

use harness::Cluster;
use reqwest::{Method, RequestBuilder};

/// A client of the management API. Every request must succeed, and returns how long it took. Its
/// token lasts for an hour.
pub struct Api {
    url: String,
    token: String,
    http: reqwest::Client,
}

impl Api {
    pub fn of(cluster: &Cluster) -> Api {
        let url = format!(
            "http://{}",
            cluster.process("control-plane")["listen_http"].as_str().expect("an address")
        );
        Api { url, token: cluster.varve(&["token"]), http: reqwest::Client::new() }
    }

    /// A request without arguments.
    pub async fn post(&self, path: &str) -> Duration {
        time(self.request(Method::POST, path).json(&())).await
    }

    /// Makes a branch from the present of main.
    pub async fn create_branch(&self, name: &str) -> Duration {
        time(self.request(Method::POST, "/v1/branches").json(&serde_json::json!({ "name": name })))
            .await
    }

    pub async fn create_project(&self, name: &str) -> Duration {
        time(self.request(Method::POST, "/v1/projects").json(&serde_json::json!({ "name": name })))
            .await
    }

    pub async fn delete_branch(&self, name: &str) -> Duration {
        time(self.request(Method::DELETE, &format!("/v1/branches/{name}"))).await
    }

    fn request(&self, method: Method, path: &str) -> RequestBuilder {
        self.http.request(method, format!("{}{path}", self.url)).bearer_auth(&self.token)
    }
}

async fn time(request: RequestBuilder) -> Duration {
    let start = Instant::now();
    let answer = request.send().await.expect("an answer");
    let path = answer.url().path().to_owned();
    assert!(answer.status().is_success(), "{path}: {}", answer.text().await.unwrap_or_default());
    start.elapsed()
}

//! A client for the few calls of the Kubernetes API that replace the pods of a StatefulSet, from inside a pod.

use crate::exit::Usage;
use reqwest::{Certificate, Client, Method, StatusCode, Url, header::CONTENT_TYPE};
use serde_json::{Value, json};
use std::{fs, io, path::Path, time::Duration};

/// Where Kubernetes mounts the credentials of a pod's service account.
const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// The name of the container that runs `kvd`. Others may have been injected beside it.
const CONTAINER: &str = "kvd";

#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    #[error("cannot read the token in {ACCOUNT}: {0}")]
    Token(#[from] io::Error),
    #[error("the Kubernetes API cannot be reached: {0:#}")]
    Transport(anyhow::Error),
    #[error("Kubernetes answers {status}: {message}")]
    Refused { status: StatusCode, message: String },
}

impl From<reqwest::Error> for ApiError {
    fn from(error: reqwest::Error) -> Self {
        ApiError::Transport(error.into())
    }
}

#[derive(Clone, Debug, Default)]
pub struct StatefulSet {
    pub name: String,
    pub replicas: u64,
    pub is_on_delete: bool,
    /// Whether the controller has seen the newest template. Until then the pods are judged against an older one.
    pub is_observed: bool,
    /// Highest ordinal first.
    pub pods: Vec<Pod>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pod {
    pub name: String,
    pub uid: String,
    pub ordinal: u64,
    /// Whether it was made from an earlier template.
    pub is_outdated: bool,
    pub state: PodState,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PodState {
    /// `kvd` does not run, or has not passed its startup probe.
    #[default]
    Stopped,
    /// `kvd` runs and may vote, but is not ready.
    Unready,
    Ready,
    Terminating,
}

/// The API server of the cluster that this process runs in, and the namespace of its pod.
pub struct Kubernetes {
    http: Client,
    server: Url,
    namespace: String,
}

impl Kubernetes {
    pub fn in_cluster() -> anyhow::Result<Kubernetes> {
        let outside = |what: String| {
            Usage(format!("{what}: this command runs in a pod with a service account, as the Helm chart's hook does"))
        };
        let variable = |name: &str| std::env::var(name).map_err(|_| outside(format!("{name} is not set")));
        let file = |name: &str| {
            let path = Path::new(ACCOUNT).join(name);
            fs::read_to_string(&path).map_err(|error| outside(format!("cannot read {}: {error}", path.display())))
        };
        let mut host = variable("KUBERNETES_SERVICE_HOST")?;
        if host.contains(':') {
            host = format!("[{host}]");
        }
        let server = Url::parse(&format!("https://{host}:{}", variable("KUBERNETES_SERVICE_PORT")?))?;
        // Fails only if there is one already.
        #[allow(deprecated, reason = "ring builds in seconds")]
        drop(rustls::crypto::ring::default_provider().install_default());
        let authorities = Certificate::from_pem_bundle(file("ca.crt")?.as_bytes())?;
        let http = Client::builder().tls_certs_only(authorities).no_proxy().timeout(REQUEST_TIMEOUT).build()?;
        Ok(Kubernetes { http, server, namespace: file("namespace")?.trim().to_owned() })
    }

    pub async fn stateful_set(&self, name: &str) -> Result<StatefulSet, ApiError> {
        let set = self.call(Method::GET, self.url("apis/apps/v1", &["statefulsets", name]), None).await?;
        let mut labels = Vec::new();
        for (label, value) in set["spec"]["selector"]["matchLabels"].as_object().into_iter().flatten() {
            labels.push(format!("{label}={}", text(value)));
        }
        let mut url = self.url("api/v1", &["pods"]);
        url.query_pairs_mut().append_pair("labelSelector", &labels.join(","));
        let pods = self.call(Method::GET, url, None).await?;
        Ok(StatefulSet::parse(&set, &pods))
    }

    /// Kubernetes refuses this while the disruption budget is used up, also by an eviction that began a moment ago.
    pub async fn evict(&self, pod: &Pod) -> Result<(), ApiError> {
        let eviction = json!({
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": { "name": pod.name },
            "deleteOptions": { "preconditions": { "uid": pod.uid } },
        });
        let url = self.url("api/v1", &["pods", &pod.name, "eviction"]);
        self.call(Method::POST, url, Some(eviction)).await.map(drop)
    }

    pub async fn delete(&self, pod: &Pod) -> Result<(), ApiError> {
        let options = json!({ "apiVersion": "v1", "kind": "DeleteOptions", "preconditions": { "uid": pod.uid } });
        self.call(Method::DELETE, self.url("api/v1", &["pods", &pod.name]), Some(options)).await.map(drop)
    }

    fn url(&self, group: &str, path: &[&str]) -> Url {
        let mut url = self.server.clone();
        if let Ok(mut segments) = url.path_segments_mut() {
            segments.clear().extend(group.split('/')).push("namespaces").push(&self.namespace).extend(path);
        }
        url
    }

    async fn call(&self, method: Method, url: Url, body: Option<Value>) -> Result<Value, ApiError> {
        // The kubelet renews it.
        let token = fs::read_to_string(Path::new(ACCOUNT).join("token"))?;
        let mut request = self.http.request(method, url).bearer_auth(token.trim());
        if let Some(body) = body {
            request = request.header(CONTENT_TYPE, "application/json").body(body.to_string());
        }
        let response = request.send().await?;
        let status = response.status();
        let reply = serde_json::from_slice::<Value>(&response.bytes().await?);
        match reply {
            Ok(reply) if status.is_success() => Ok(reply),
            Ok(reply) => Err(ApiError::Refused { status, message: text(&reply["message"]) }),
            Err(error) => Err(ApiError::Refused { status, message: format!("the reply is not JSON: {error}") }),
        }
    }
}

impl StatefulSet {
    fn parse(set: &Value, pod_list: &Value) -> StatefulSet {
        let name = text(&set["metadata"]["name"]);
        let mut pods = Vec::new();
        for pod in items(&pod_list["items"]) {
            let metadata = &pod["metadata"];
            let pod_name = text(&metadata["name"]);
            let Some(ordinal) = pod_name.strip_prefix(&format!("{name}-")).and_then(|it| it.parse().ok()) else {
                continue;
            };
            pods.push(Pod {
                name: pod_name,
                uid: text(&metadata["uid"]),
                ordinal,
                is_outdated: metadata["labels"]["controller-revision-hash"] != set["status"]["updateRevision"],
                state: state_of(pod),
            });
        }
        pods.sort_by_key(|pod| std::cmp::Reverse(pod.ordinal));
        StatefulSet {
            name,
            replicas: set["spec"]["replicas"].as_u64().unwrap_or(1),
            is_on_delete: set["spec"]["updateStrategy"]["type"] == "OnDelete",
            is_observed: set["status"]["observedGeneration"] == set["metadata"]["generation"],
            pods,
        }
    }
}

fn state_of(pod: &Value) -> PodState {
    let status = &pod["status"];
    if !pod["metadata"]["deletionTimestamp"].is_null() {
        PodState::Terminating
    } else if items(&status["conditions"]).iter().any(|it| it["type"] == "Ready" && it["status"] == "True") {
        PodState::Ready
    } else if items(&status["containerStatuses"]).iter().any(|it| it["name"] == CONTAINER && it["started"] == true) {
        PodState::Unready
    } else {
        PodState::Stopped
    }
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

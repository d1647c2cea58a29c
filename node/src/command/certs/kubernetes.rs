//! What the issuer needs of Kubernetes: which pod a token belongs to, and a config map for the CA's certificate.

use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};

use crate::args::{CertsServeArguments, TrustArguments};
use crate::client::{NodeClient, NodeResponse, one_line, read_text};
use crate::exit::{Failure, Status};

const TIMEOUT: Duration = Duration::from_secs(10);

/// One namespace of an API server.
pub(super) struct Kubernetes {
    url: String,
    account: PathBuf,
    namespace: String,
}

impl Kubernetes {
    pub(super) fn new(arguments: &CertsServeArguments) -> Self {
        Self {
            url: arguments.kubernetes.clone(),
            account: arguments.account.clone(),
            namespace: arguments.namespace.clone(),
        }
    }

    /// The pod of this namespace to which the API server has bound a token, if there is one.
    pub(super) async fn pod_of(&self, token: &str) -> Result<Option<Value>, Failure> {
        let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"});
        let path = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
        let review = match self.client(token)?.post(path, &review).await {
            Err(failure) if failure.status == Status::Unauthorized => return Ok(None),
            response => accepted(response?)?,
        };
        let claim = |name: &str| {
            let path = format!("/status/userInfo/extra/authentication.kubernetes.io~1{name}/0");
            review.pointer(&path)?.as_str()
        };
        let (Some(name), Some(uid)) = (claim("pod-name"), claim("pod-uid")) else {
            return Ok(None);
        };
        let pod = self.own_client()?.get(&self.path("pods", name)).await?;
        if pod.status == 404 {
            return Ok(None);
        }
        // A pod of another namespace may have the same name.
        let has_uid = |pod: &Value| pod.pointer("/metadata/uid").is_some_and(|it| it == uid);
        Ok(Some(accepted(pod)?).filter(has_uid))
    }

    pub(super) async fn config_map(&self, name: &str) -> Result<Value, Failure> {
        let path = self.path("configmaps", name);
        accepted(self.own_client()?.get(&path).await?)
    }

    /// Fails if the config map has changed since it was read.
    pub(super) async fn replace_config_map(&self, name: &str, map: &Value) -> Result<(), Failure> {
        let path = self.path("configmaps", name);
        accepted(self.own_client()?.put(&path, map).await?).map(drop)
    }

    fn path(&self, kind: &str, name: &str) -> String {
        format!("/api/v1/namespaces/{}/{kind}/{name}", self.namespace)
    }

    /// The token is read each time, because the kubelet replaces it.
    fn own_client(&self) -> Result<NodeClient, Failure> {
        self.client(read_text(&self.account.join("token"))?.trim())
    }

    fn client(&self, token: &str) -> Result<NodeClient, Failure> {
        let trust = TrustArguments {
            authorities: Some(self.account.join("ca.crt")),
            identity: None,
        };
        let token = Some(token.to_owned());
        NodeClient::new(&self.url, "--kubernetes", token, TIMEOUT, &trust)
    }
}

fn accepted(response: NodeResponse) -> Result<Value, Failure> {
    if response.status.is_success() {
        return Ok(response.body);
    }
    let reason = response.body.get("message").and_then(Value::as_str);
    let reason = one_line(reason.unwrap_or_default());
    let message = format!("Kubernetes responded with {}: {reason}", response.status);
    let failure = Failure::new(Status::Failed, message).code("kubernetes_failed");
    Err(failure.hint("the chart needs Kubernetes 1.28 or later, and its role for the issuer"))
}

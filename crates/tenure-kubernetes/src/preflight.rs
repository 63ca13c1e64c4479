//! The checks with which connecting fails early. They change nothing, and need no permission beyond the Role.

use std::time::Duration;

use http::{Method, StatusCode};
use serde_json::{Value, json};
use tenure::{Error, ErrorKind, Result};

use crate::api::{Api, Reply};

/// The name of the Lease that is read. It need not exist.
const PROBE: &str = "tenure-probe";
const RULES_REVIEWS: &str = "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews";
const ACCESS_REVIEWS: &str = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
/// The delay before each retry of a request, unless the server names one.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(50), Duration::from_millis(250)];

/// Checks that the server replies with its time, accepts the credentials, and lets them read Leases in a namespace that
/// exists. Writing is not checked, because a client that only inspects locks does not need it.
///
/// `is_own_namespace` says that this process runs in the namespace. Asking for it would only add a denial to the
/// cluster's audit log.
pub(crate) async fn check(api: &Api, is_own_namespace: bool, timeout: Duration) -> Result<()> {
    let path = format!("{}/{PROBE}", api.leases());
    let probe = ask(timeout, api, || api.send(Method::GET, &path, None)).await?;
    if probe.status == StatusCode::FORBIDDEN && !probe.is_anonymous() {
        // The Role may be limited to certain names.
        let review = json!({"spec": {"namespace": api.namespace}});
        let rules =
            ask(timeout, api, || api.send_logged_in(&Method::POST, RULES_REVIEWS, Some(&review))).await?;
        if rules_out_reading(&rules) {
            return Err(api.rejection("get", &probe));
        }
    } else if probe.body["kind"] != "Lease" && !probe.is_missing("leases") {
        return Err(api.rejection("get", &probe));
    }
    api.time_of(&probe)?;
    if probe.is_missing("leases") && !is_own_namespace {
        let path = format!("/api/v1/namespaces/{}", api.namespace);
        let namespace = ask(timeout, api, || api.send_logged_in(&Method::GET, &path, None)).await?;
        if namespace.is_missing("namespaces") {
            return Err(api.rejection("get", &namespace));
        }
    }
    Ok(())
}

/// Returns whether the server confirms that this user may update every Lease of the namespace. Any other outcome leaves
/// the question to [`UpdatePermission`](crate::permission::UpdatePermission), so it is not an error.
pub(crate) async fn may_update_all(api: &Api, timeout: Duration) -> bool {
    let review = json!({"spec": {"resourceAttributes": {
        "namespace": api.namespace, "verb": "update", "group": "coordination.k8s.io", "resource": "leases",
    }}});
    let reply = ask(timeout, api, || api.send_logged_in(&Method::POST, ACCESS_REVIEWS, Some(&review))).await;
    reply.is_ok_and(|reply| reply.body["status"]["allowed"] == true)
}

/// Sends a request, and repeats it after a transient failure. As for an acquire request, a timeout is final, because
/// another request would add to the load of a server that is still working on the first.
async fn ask<F>(timeout: Duration, api: &Api, request: impl Fn() -> F) -> Result<Reply>
where
    F: Future<Output = Result<Reply>>,
{
    let no_reply =
        |_| Error::new(ErrorKind::Unavailable, format!("{} did not reply within {timeout:?}", api.server));
    let mut delays = RETRY_DELAYS.into_iter();
    loop {
        let outcome = tokio::time::timeout(timeout, request()).await.map_err(no_reply)?;
        let delay = match (outcome, delays.next()) {
            (Ok(reply), Some(delay)) if reply.is_transient() => reply.retry_after().unwrap_or(delay),
            (Err(error), Some(delay)) if error.kind() == ErrorKind::Unavailable => delay,
            (outcome, _) => return outcome,
        };
        tokio::time::sleep(delay.min(timeout)).await;
    }
}

/// Returns whether a complete list of the user's rules has none that reads a Lease. The list is incomplete if the
/// cluster also asks a webhook.
fn rules_out_reading(review: &Reply) -> bool {
    let status = &review.body["status"];
    let allows = |rule: &Value, field: &str, name: &str| {
        rule[field].as_array().into_iter().flatten().any(|allowed| allowed == name || allowed == "*")
    };
    let reads_leases = |rule: &Value| {
        allows(rule, "apiGroups", "coordination.k8s.io")
            && allows(rule, "resources", "leases")
            && allows(rule, "verbs", "get")
    };
    status["incomplete"] == false
        && !status["resourceRules"].as_array().into_iter().flatten().any(reads_leases)
}

//! The server's own record of the requests that Tenure's clients have sent.

use std::io;
use std::path::Path;

use serde_json::{Value, json};

use super::KubernetesServer;

pub(super) const POLICY: &str = "audit-policy.json";
pub(super) const LOG: &str = "audit.log";

/// A request that the server has received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditedRequest {
    /// The verb as a Role names it, such as `update`.
    pub verb: String,
    /// The path and the query.
    pub path: String,
    /// The authenticated user.
    pub user: String,
}

/// The server logs a request before it executes it, so the log has every request that a client has seen answered.
pub(super) fn write_policy(folder: &Path) -> io::Result<()> {
    let policy = json!({
        "apiVersion": "audit.k8s.io/v1",
        "kind": "Policy",
        "omitStages": ["ResponseStarted", "ResponseComplete"],
        "rules": [{"level": "None", "userGroups": ["system:masters"]}, {"level": "Metadata"}],
    });
    std::fs::write(folder.join(POLICY), policy.to_string())
}

impl KubernetesServer {
    /// Returns the requests of all users except the administrator, oldest first.
    ///
    /// # Errors
    /// If the audit log cannot be read.
    pub fn audited_requests(&self) -> io::Result<Vec<AuditedRequest>> {
        let log = std::fs::read_to_string(self.api.store.files.join(LOG))?;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        // The last line may be incomplete.
        let events = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let request = |event: Value| AuditedRequest {
            verb: text(&event["verb"]),
            path: text(&event["requestURI"]),
            user: text(&event["user"]["username"]),
        };
        Ok(events.map(request).collect())
    }
}

//! Real temporary keys from MinIO, and a mock of the services through which AWS hands such keys out.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use serde_json::json;
use tenure_lab::server::MinioServer;

use crate::deployment::Minio;
use crate::front::{Front, Request, reply};

/// The token that a client must present, whichever service it asks.
pub(crate) const PROOF: &str = "proof-of-identity";

#[derive(Clone)]
pub(crate) struct Keys {
    pub(crate) id: String,
    pub(crate) secret: String,
    pub(crate) token: String,
}

impl Keys {
    /// Asks MinIO's own STS for keys, which an IAM policy may restrict.
    pub(crate) fn issue(server: &MinioServer, policy: Option<&str>) -> Keys {
        let [id, secret, token] = server.issue_keys(policy).unwrap();
        Keys { id, secret, token }
    }

    /// Returns the lines of a profile with these keys.
    pub(crate) fn properties(&self) -> String {
        let Keys { id, secret, token } = self;
        format!("aws_access_key_id = {id}\naws_secret_access_key = {secret}\naws_session_token = {token}\n")
    }
}

/// Plays STS, SSO, the container endpoint and the instance metadata service.
pub(crate) struct Issuer {
    pub(crate) front: Front,
    /// When each access key expires, according to the mock. MinIO accepts it for longer.
    pub(crate) expiries: Arc<Mutex<HashMap<String, SystemTime>>>,
}

impl Issuer {
    /// Starts a mock whose keys last for `lifetime`. `interfere` gets the number of earlier requests for keys, and may
    /// delay or replace the reply.
    pub(crate) fn start(
        minio: &Minio,
        lifetime: Duration,
        interfere: impl Fn(usize) -> Option<String> + Send + Sync + 'static,
    ) -> Issuer {
        let expiries: Arc<Mutex<HashMap<String, SystemTime>>> = Arc::default();
        let server = minio.server.clone();
        let issued = expiries.clone();
        let count = Mutex::new(0..);
        let front = Front::serve(move |request| {
            if let Some(reply) = metadata_preliminaries(request) {
                return reply;
            }
            let number = count.lock().unwrap().next().unwrap();
            interfere(number).unwrap_or_else(|| {
                let keys = Keys::issue(&server, None);
                let expiry = SystemTime::now() + lifetime;
                issued.lock().unwrap().insert(keys.id.clone(), expiry);
                hand_out(request, &keys, expiry)
            })
        });
        Issuer { front, expiries }
    }
}

/// Answers the requests that precede the one for an instance's keys.
fn metadata_preliminaries(request: &Request) -> Option<String> {
    match request.target() {
        "/latest/api/token" => Some(reply(200, "x-aws-ec2-metadata-token-ttl-seconds: 21600\r\n", PROOF)),
        "/latest/meta-data/iam/security-credentials/" => Some(reply(200, "", "role")),
        _ => None,
    }
}

/// Answers in the format of the service that was asked, if the request has the proof that this service needs.
fn hand_out(request: &Request, keys: &Keys, expiry: SystemTime) -> String {
    let Keys { id, secret, token } = keys;
    let expiry = jiff::Timestamp::try_from(expiry).unwrap();
    let has_proof_in = |header| request.header(header) == Some(PROOF);
    let sts = |action: &str| {
        format!(
            "<{action}Response><{action}Result><Credentials><AccessKeyId>{id}</AccessKeyId>\
             <SecretAccessKey>{secret}</SecretAccessKey><SessionToken>{token}</SessionToken>\
             <Expiration>{expiry}</Expiration></Credentials></{action}Result></{action}Response>"
        )
    };
    let body = if has_proof_in("authorization") || has_proof_in("x-aws-ec2-metadata-token") {
        let expiry = expiry.to_string();
        json!({"Code": "Success", "AccessKeyId": id, "SecretAccessKey": secret, "Token": token, "Expiration": expiry})
            .to_string()
    } else if has_proof_in("x-amz-sso_bearer_token") {
        let expiry = expiry.as_millisecond();
        let keys = json!({"accessKeyId": id, "secretAccessKey": secret, "sessionToken": token, "expiration": expiry});
        json!({"roleCredentials": keys}).to_string()
    } else if request.body().contains(&format!("WebIdentityToken={PROOF}")) {
        sts("AssumeRoleWithWebIdentity")
    } else if request.body().contains("Action=AssumeRole&") && request.signed_for()[0] == PROOF {
        sts("AssumeRole")
    } else {
        return reply(403, "", "");
    };
    reply(200, "", &body)
}

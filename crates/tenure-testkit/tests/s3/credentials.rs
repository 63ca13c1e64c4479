//! Each source of credentials, in a child process. Every service that issues them is a mock on the loopback interface.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use serde_json::json;
use tenure::{Credentials, ErrorKind, Tenure};
use tenure_lab::patience::{HANG, until};
use tenure_lab::server::MinioServer;
use tenure_testkit::harness::CasDeployment;

use crate::child::Machine;
use crate::deployment::Minio;
use crate::front::{Front, reply, s3_error};
use crate::issuer::{Issuer, Keys, PROOF};
use crate::{HOUR, assert_explains, patient};

const ROLE: &str = "arn:aws:iam::123456789012:role/locks";
const WRONG_KEYS: &str = "aws_access_key_id = wrong\naws_secret_access_key = wrong\n";
/// The lifetime of keys that must be refreshed during a test. Half of it is longer than the slowest fetch.
const SHORT_LIFETIME: Duration = Duration::from_secs(20);

/// Prepares a machine to get its credentials from the mock at an endpoint.
type Source = fn(&mut Machine, &str);

fn web_identity(machine: &mut Machine, endpoint: &str) {
    let token = machine.write("token", PROOF);
    machine.set("AWS_WEB_IDENTITY_TOKEN_FILE", token).set("AWS_ROLE_ARN", ROLE);
    machine.set("AWS_ENDPOINT_URL_STS", endpoint);
}

fn container(machine: &mut Machine, endpoint: &str) {
    let token = machine.write("token", PROOF);
    machine.set("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", token);
    machine.set("AWS_CONTAINER_CREDENTIALS_FULL_URI", format!("{endpoint}/credentials"));
}

fn instance_role(machine: &mut Machine, endpoint: &str) {
    machine.set("AWS_EC2_METADATA_SERVICE_ENDPOINT", endpoint).set("AWS_EC2_METADATA_DISABLED", "false");
}

fn assumed_role(machine: &mut Machine, endpoint: &str) {
    machine.write(".aws/config", &format!("[default]\nrole_arn = {ROLE}\nsource_profile = user\n"));
    machine.write(
        ".aws/credentials",
        &format!("[user]\naws_access_key_id = {PROOF}\naws_secret_access_key = x\n"),
    );
    machine.set("AWS_ENDPOINT_URL_STS", endpoint);
}

fn single_sign_on(machine: &mut Machine, endpoint: &str) {
    let profile = "[default]\nsso_session = test\nsso_account_id = 123456789012\nsso_role_name = locks\n";
    let session = format!("[sso-session test]\nsso_region = us-east-1\nsso_start_url = {endpoint}/start\n");
    machine.write(".aws/config", &format!("{profile}{session}"));
    // The file's name is the SHA-1 hash of the session's name.
    let token = json!({"accessToken": PROOF, "expiresAt": "2099-01-01T00:00:00Z", "region": "us-east-1"});
    machine.write(".aws/sso/cache/a94a8fe5ccb19ba61c4c0873d391e987982fbbd3.json", &token.to_string());
    machine.set("AWS_ENDPOINT_URL_SSO", endpoint).set("AWS_ENDPOINT_URL_SSO_OIDC", endpoint);
}

/// Holds a lock until its third keys are in use, and checks that no request had expired keys.
async fn outlives_its_keys(source: Source, interfere: fn(usize) -> Option<String>) {
    let minio = Minio::shared();
    let issuer = Issuer::start(&minio, SHORT_LIFETIME, interfere);
    let expired = Arc::new(AtomicUsize::new(0));
    let expiries = issuer.expiries.clone();
    let count = expired.clone();
    let store = Front::before(&minio, move |request| {
        let has_expired = expiries.lock().unwrap()[request.signed_for()[0]] < SystemTime::now();
        count.fetch_add(usize::from(has_expired), Ordering::Relaxed);
        has_expired.then(|| s3_error(400, "ExpiredToken"))
    });
    let mut machine = Machine::new(&minio);
    source(&mut machine, &issuer.front.endpoint());
    let holder = machine.hold(&patient(&minio.url(store.address)));
    let used =
        || store.requests().iter().map(|request| request.signed_for()[0].to_owned()).collect::<HashSet<_>>();
    until("the keys have been replaced twice", HANG, async || used().len() >= 3).await;
    holder.release();
    assert_eq!(expired.load(Ordering::Relaxed), 0, "requests were signed with expired keys");
    assert!(issuer.expiries.lock().unwrap().len() <= used().len() + 1, "the keys must be cached");
}

tests! {
    async fn web_identity_is_refreshed() {
        outlives_its_keys(web_identity, |_| None).await;
    }

    async fn a_container_role_is_refreshed() {
        outlives_its_keys(container, |_| None).await;
    }

    async fn an_instance_role_is_refreshed() {
        outlives_its_keys(instance_role, |_| None).await;
    }

    async fn an_assumed_role_is_refreshed() {
        outlives_its_keys(assumed_role, |_| None).await;
    }

    async fn single_sign_on_is_refreshed() {
        outlives_its_keys(single_sign_on, |_| None).await;
    }

    async fn a_failed_refresh_is_repeated() {
        outlives_its_keys(web_identity, |number| (number == 1).then(|| reply(403, "", ""))).await;
    }

    async fn a_transient_error_of_the_first_fetch_is_survived() {
        let minio = Minio::shared();
        for source in [web_identity as Source, container, instance_role, assumed_role, single_sign_on] {
            let issuer = Issuer::start(&minio, HOUR, |number| (number == 0).then(|| reply(500, "", "")));
            let mut machine = Machine::new(&minio);
            source(&mut machine, &issuer.front.endpoint());
            machine.assert_locks(&minio.url(minio.address()));
        }
    }

    async fn renewals_continue_while_a_refresh_hangs() {
        let minio = Minio::shared();
        let issuer = Issuer::start(&minio, Duration::from_secs(2), |number| {
            std::thread::sleep(if number == 0 { Duration::ZERO } else { HANG });
            None
        });
        let store = Front::before(&minio, |_| None);
        let mut machine = Machine::new(&minio);
        web_identity(&mut machine, &issuer.front.endpoint());
        let holder = machine.hold(&patient(&minio.url(store.address)));
        until("a refresh has begun", HANG, async || issuer.front.requests().len() > 1).await;
        store.take_methods();
        until("four renewals have followed", HANG, async || store.requests().len() >= 4).await;
        holder.release();
    }

    async fn the_environment_precedes_the_profile_unless_the_url_names_one() {
        let minio = Minio::shared();
        let url = minio.url(minio.address());
        let keys = Keys::issue(&minio.server, None);
        let mut machine = Machine::new(&minio);
        machine.write(".aws/credentials", &format!("[default]\n{}[other]\n{WRONG_KEYS}", keys.properties()));
        machine.assert_locks(&url);
        machine.set("AWS_PROFILE", "other").assert_fails(&url, "Denied", "InvalidAccessKeyId");
        machine.assert_locks(&format!("{url}&profile=default"));
        machine.set("AWS_ACCESS_KEY_ID", keys.id).set("AWS_SECRET_ACCESS_KEY", keys.secret);
        machine.set("AWS_SESSION_TOKEN", keys.token).assert_locks(&url);
        machine.assert_fails(&format!("{url}&profile=other"), "Denied", "InvalidAccessKeyId");
    }

    async fn a_credential_process_gets_none_of_the_input() {
        let minio = Minio::shared();
        let url = minio.url(minio.address());
        let Keys { id, secret, token } = Keys::issue(&minio.server, None);
        let mut machine = Machine::new(&minio);
        let output = json!({"Version": 1, "AccessKeyId": id, "SecretAccessKey": secret, "SessionToken": token});
        let script = machine.write("my keys.sh", &format!("cat >/dev/null\necho '{output}'\n"));
        for section in ["default", "profile default"] {
            machine.write(".aws/config", &format!("[{section}]\ncredential_process = sh \"{}\"\n", script.display()));
            machine.assert_locks(&url);
        }
        machine.write("my keys.sh", &format!("echo '{secret}' >&2\nexit 3\n"));
        // The advice follows immediately, so the message has nothing of what the process printed.
        machine.assert_fails(&url, "Unavailable", "exit status: 3; check them");
    }

    async fn a_rewritten_file_is_read_after_a_rejection() {
        let minio = Minio::shared();
        let old = Keys::issue(&minio.server, None);
        let new = Keys::issue(&minio.server, None);
        let is_revoked = Arc::new(AtomicBool::new(false));
        let revoked = is_revoked.clone();
        let old_id = old.id.clone();
        let store = Front::before(&minio, move |request| {
            let is_rejected = revoked.load(Ordering::Relaxed) && request.signed_for()[0] == old_id;
            is_rejected.then(|| s3_error(403, "InvalidAccessKeyId"))
        });
        let mut machine = Machine::new(&minio);
        machine.write(".aws/credentials", &format!("[default]\n{}", old.properties()));
        let holder = machine.hold(&patient(&minio.url(store.address)));
        machine.write(".aws/credentials", &format!("[default]\n{}", new.properties()));
        is_revoked.store(true, Ordering::Relaxed);
        let uses = || store.requests().iter().filter(|request| request.signed_for()[0] == new.id).count();
        until("the new keys have renewed the lock twice", HANG, async || uses() >= 2).await;
        holder.release();
    }

    async fn missing_credentials_are_explained_without_asking_a_disabled_metadata_service() {
        let minio = Minio::shared();
        let url = minio.url(minio.address());
        let issuer = Issuer::start(&minio, HOUR, |_| None);
        let mut machine = Machine::new(&minio);
        machine.set("AWS_EC2_METADATA_SERVICE_ENDPOINT", issuer.front.endpoint());
        machine.assert_fails(&url, "Denied", "no AWS credentials were found; set AWS_ACCESS_KEY_ID");
        assert_eq!(issuer.front.requests().len(), 0);

        let silent = Front::serve(|_| {
            std::thread::sleep(HANG);
            String::new()
        });
        instance_role(&mut machine, &silent.endpoint());
        machine.assert_fails(&url, "Denied", "no AWS credentials were found");
        machine.assert_fails(&format!("{url}&profile=absent"), "Invalid", "profile that does not exist");
        machine.write(".aws/config", "[profile empty]\nregion = eu-west-1\n");
        machine.assert_fails(&format!("{url}&profile=empty"), "Denied", "has no credentials");
    }

    async fn bad_credentials_are_explained_and_never_printed() {
        let minio = Minio::shared();
        let url = minio.url(minio.address());
        let mut machine = Machine::with_root_keys(&minio);
        let mut errors = vec![
            machine.set("AWS_SECRET_ACCESS_KEY", "hunter2").assert_fails(&url, "Denied", "SignatureDoesNotMatch"),
            machine.set("AWS_SESSION_TOKEN", "hunter2").assert_fails(&url, "Denied", "rejected the credentials"),
            machine.set("AWS_SESSION_TOKEN", "hunter2\nx").assert_fails(&url, "Invalid", "line breaks"),
        ];
        machine.write(".aws/credentials", "[default]\nhunter2\n");
        errors.push(machine.assert_fails(&url, "Invalid", "line 2"));
        assert!(errors.iter().all(|error| !error.contains("hunter2")), "{errors:#?}");
    }

    async fn a_programs_provider_replaces_the_environment_and_is_asked_again_after_a_rejection() {
        let minio = Minio::shared();
        let is_revoked = Arc::new(AtomicBool::new(false));
        let revoked = is_revoked.clone();
        let store = Front::before(&minio, move |_| {
            revoked.swap(false, Ordering::Relaxed).then(|| s3_error(403, "InvalidAccessKeyId"))
        });
        let answers = Arc::new(Mutex::new(vec![
            MinioServer::credentials(),
            MinioServer::credentials(),
            Credentials::password("secret"),
            Credentials::new("unknown", "secret"),
        ]));
        let connect = async || {
            let answers = answers.clone();
            let provider = move || std::future::ready(Ok(answers.lock().unwrap().pop().unwrap()));
            Tenure::builder().url(patient(&minio.url(store.address))).credentials(provider).connect().await
        };
        assert_explains(&connect().await.unwrap_err(), ErrorKind::Denied, "InvalidAccessKeyId");
        assert_explains(&connect().await.unwrap_err(), ErrorKind::Invalid, "no access key ID");
        let tenure = connect().await.unwrap();
        is_revoked.store(true, Ordering::Relaxed);
        assert_eq!(tenure.inspect("key").await.unwrap_err().kind(), ErrorKind::Denied);
        until("the provider is asked again", HANG, async || answers.lock().unwrap().is_empty()).await;
    }
}

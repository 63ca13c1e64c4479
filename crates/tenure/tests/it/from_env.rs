//! `url_from_env`. It runs in a child process, because a test cannot safely change its own environment.

use std::process::Command;

/// Returns the output of a child process that connects with these variables.
fn output_with(variables: &[(&str, &str)]) -> String {
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args(["from_env::it_connects_to_what_the_environment_names", "--exact", "--nocapture"]);
    child.env_remove("TENURE_URL").env_remove("TENURE_URL_FILE").env("TENURE_TEST_CHILD", "1");
    let output = child.envs(variables.iter().copied()).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

/// The part of the test that runs in the child process.
#[tokio::main(flavor = "current_thread")]
async fn connect_and_print() {
    match tenure::Tenure::builder().url_from_env().connect().await {
        Ok(tenure) => println!("connected with {:?}", tenure.default_ttl()),
        Err(error) => println!("{error} {error:?}"),
    }
}

#[test]
fn it_connects_to_what_the_environment_names() {
    if std::env::var_os("TENURE_TEST_CHILD").is_some() {
        return connect_and_print();
    }
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("url");
    std::fs::write(&path, "memory:?ttl=7s\n").unwrap();
    let file = ("TENURE_URL_FILE", path.to_str().unwrap());
    assert!(output_with(&[file]).contains("connected with 7s"), "{}", output_with(&[file]));
    let both = output_with(&[file, ("TENURE_URL", "memory:?ttl=8s")]);
    assert!(both.contains("connected with 8s"), "{both}");
    let state = ("XDG_STATE_HOME", folder.path().to_str().unwrap());
    let local = output_with(&[state, ("TENURE_URL", "local:?ttl=9s")]);
    let has_sqlite = cfg!(all(feature = "sqlite", unix));
    assert_eq!(local.contains("connected with 9s"), has_sqlite, "{local}");
    assert_eq!(folder.path().join("tenure/locks.sqlite").exists(), has_sqlite);
    let none = output_with(&[]);
    assert!(
        none.contains("connect: the environment names no engine; set TENURE_URL or TENURE_URL_FILE"),
        "{none}"
    );
    std::fs::write(&path, "nosuch://:secret@h\n").unwrap();
    let bad = output_with(&[file]);
    assert!(bad.contains("no engine is known for \"nosuch:\"") && !bad.contains("secret"), "{bad}");
}

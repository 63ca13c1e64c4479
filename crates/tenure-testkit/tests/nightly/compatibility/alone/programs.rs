//! The public tests and the examples of each release, compiled against this library.

use crate::package::Package;
use crate::releases;

/// The released tests that cannot pass, each with its commit.
const EXEMPT: [(&str, &str); 4] = [
    // This test expects `TimedOut` from a store that does not reply. The changelog describes the correction.
    ("7c6409b", "policy::who_waits_gives_up_at_the_limit_and_not_before"),
    // This test compares a whole message whose wording has changed. Its later versions check the same delays.
    ("7c6409b", "retry::tries_and_pauses_are_as_said"),
    ("bd52f63", "retry::tries_and_pauses_are_as_said"),
    ("ec28f570", "retry::attempts_and_delays_follow_the_policy"),
];

#[test]
fn the_programs_of_the_latest_release_keep_working() {
    run_programs_of(&releases::selected());
}

#[test]
fn the_restored_programs_pass_with_their_own_release() {
    let package = Package::new(&format!(
        r#"
        tempfile = "3"
        tenure = {{ path = "{}/crates/tenure", features = ["sqlite"], default-features = false }}
        tokio = {{ version = "1", features = ["full"] }}
        "#,
        releases::source("ec28f570").display()
    ));
    package.write("src/lib.rs", include_str!("../../../../../tenure/tests/it/earlier_programs.rs"));
    assert!(!package.cargo(&["test", "--quiet", "--lib"]).contains(" 0 passed"));
}

pub(crate) fn run_programs_of(commit: &str) {
    // The lints stand for programs that deny warnings. The features enable the released tests that depend on them.
    let package = Package::new(
        r#"
        async-trait = "0.1"
        axum = { version = "0.8", features = ["http1", "json", "tokio"], default-features = false }
        futures-util = "0.3"
        metrics = "0.24"
        metrics-util = { version = "0.20", features = ["debugging"] }
        rand = "0.9"
        rusqlite = { version = "*", default-features = false }
        rustix = { version = "1", features = ["process"] }
        serde_json = "1"
        sqlx = { version = "0.9", features = ["any"] }
        tempfile = "3"
        tenure = { path = "PATH", features = ["full", "tls-ring"], default-features = false }
        tokio = { version = "1", features = ["full", "test-util"] }
        tower = { version = "0.5", features = ["util"] }
        tracing = { version = "0.1", features = ["std"], default-features = false }

        [features]
        default = ["daily", "rate-limit", "serde", "sqlite"]
        daily = []
        rate-limit = []
        serde = []
        sqlite = []

        [lints.rust]
        deprecated = "deny"
        unused_must_use = "deny"
        "#,
    );
    package.write("src/lib.rs", "");
    let library = releases::source(commit).join("crates/tenure");
    for part in ["tests", "examples"] {
        std::os::unix::fs::symlink(library.join(part), package.0.path().join(part)).unwrap();
    }
    // This test compares the library with the released documentation, which lacks the metrics that were added since.
    let mut words =
        vec!["test", "--quiet", "--examples", "--test", "it", "--", "--skip", "metrics::golden_page"];
    let exempt = EXEMPT.into_iter().filter(|(of, _)| *of == commit);
    words.extend(exempt.flat_map(|(_, test)| ["--skip", test]));
    package.cargo(&words);
}

//! Programs that depend on Tenure from outside this workspace, as users' programs do.

use std::process::Command;

use tempfile::TempDir;
use tenure_lab::server::RedisServer;

use crate::package::{Package, cargo, root};

/// A program that uses TLS itself. rustls selects a provider automatically only if there is exactly one. The program
/// connects before and after Tenure does, or installs a provider afterwards.
const MAIN: &str = r#"
fn own_connections() {
    let roots = rustls::RootCertStore::empty();
    let _ = rustls::ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
}

#[tokio::main]
async fn main() {
    if std::env::args().nth(1).is_some() {
        own_connections();
    }
    for url in ["rediss://127.0.0.1:1", "postgres://127.0.0.1:1/x?sslmode=require", "mysql://127.0.0.1:1/x?sslmode=require"] {
        let error = tenure::connect(url).await.unwrap_err();
        assert_eq!(error.kind(), tenure::ErrorKind::Unavailable, "{error}");
    }
    match std::env::args().nth(1) {
        Some(_) => own_connections(),
        None => rustls::crypto::PROVIDER::default_provider().install_default().unwrap(),
    }
}
"#;

fn keeps_its_connections(provider: &str, rustls: &str, tenure: &str) {
    let package = Package::new(&format!(
        "rustls = {{ version = \"0.23\"{rustls} }}\ntokio = {{ version = \"1\", features = [\"full\"] }}\n\
         tenure = {{ path = \"PATH\", features = [\"redis\", \"postgres\", \"mysql\"{tenure} }}\n"
    ));
    package.write("src/main.rs", &MAIN.replace("PROVIDER", provider));
    package.cargo(&["run", "--quiet", "--", "own"]);
    package.cargo(&["run", "--quiet"]);
}

#[test]
fn a_program_with_plain_rustls_keeps_its_connections() {
    keeps_its_connections("aws_lc_rs", "", "]");
}

#[test]
fn a_program_with_ring_alone_keeps_its_connections() {
    let ring = ", default-features = false, features = [\"ring\", \"std\", \"tls12\"]";
    keeps_its_connections("ring", ring, ", \"tls-ring\"], default-features = false");
}

/// Cargo allows only one copy of SQLite in a program, so Tenure accepts a range of rusqlite versions. The workspace
/// itself is built with the highest one.
#[test]
fn a_program_can_link_the_oldest_supported_binding() {
    const MAIN: &str = r#"fn main() {
        rusqlite::Connection::open_in_memory().unwrap();
        let [owner, rival] = [(); 2].map(|()| tenure::blocking::connect("sqlite:locks.sqlite").unwrap());
        let _lease = owner.mutex("k").blocking_acquire().unwrap();
        assert!(rival.mutex("k").blocking_try_acquire().unwrap().is_none());
    }"#;
    let package = Package::new(
        "rusqlite = \"0.38\"\ntenure = { path = \"PATH\", features = [\"sqlite\"], default-features = false }\n",
    );
    // The workspace's lock file pins the highest version.
    std::fs::remove_file(package.0.path().join("Cargo.lock")).unwrap();
    package.write("src/main.rs", MAIN);
    package.cargo(&["run", "--quiet"]);
}

/// Packages each published crate, unpacks it into a folder of its name, and builds it there.
///
/// Cargo's own verification takes the other crates from a temporary registry. It caches them by version, so a second
/// run would compile against the crates of the first.
fn unpack_and_build_packages() -> TempDir {
    const CRATES: [&str; 5] = ["tenure", "tenure-cli", "tenure-kubernetes", "tenure-lab", "tenure-measure"];
    let selection = CRATES.map(|name| ["--package", name]);
    cargo(&root(), &[&["package", "--no-verify", "--allow-dirty"], selection.as_flattened()].concat());
    let unpacked = TempDir::new().unwrap();
    let mut patches = "[patch.crates-io]\n".to_owned();
    for name in CRATES {
        let file = root().join(format!("target/outside/package/{name}-{}.crate", env!("CARGO_PKG_VERSION")));
        let folder = unpacked.path().join(name);
        std::fs::create_dir(&folder).unwrap();
        // A package has constant modification times, with which Cargo would reuse an earlier build.
        let mut tar = Command::new("tar");
        tar.args(["--extract", "--touch", "--strip-components=1", "--file"]).arg(file).current_dir(&folder);
        assert!(tar.status().unwrap().success());
        patches += &format!("{name}.path = {folder:?}\n");
    }
    std::fs::write(unpacked.path().join("patches.toml"), patches).unwrap();
    for name in CRATES {
        let settings = ["--config=../patches.toml", "--config=profile.dev.debug=false"];
        cargo(&unpacked.path().join(name), &[&["build"], &settings[..]].concat());
    }
    unpacked
}

/// The dependency lines come from the README. The git URL refers to the last commit.
#[test]
fn the_program_of_the_readme_runs_from_a_package_and_from_git() {
    let readme = std::fs::read_to_string(root().join("README.md")).unwrap();
    let block = |start: &str| readme.split(start).nth(1).unwrap().split("```").next().unwrap();
    let unpacked = unpack_and_build_packages();
    let server = RedisServer::start(Default::default()).unwrap();
    for source in [
        format!("path = {:?}", unpacked.path().join("tenure")),
        format!("git = \"file://{}\"", root().display()),
    ] {
        let dependencies = block("[dependencies]\n").replace("path = \"../tenure/crates/tenure\"", &source);
        let package = Package::new(&dependencies);
        package.write(
            "src/main.rs",
            &block("```rust,no_run\n").replace("127.0.0.1:6379", &server.address().to_string()),
        );
        package.cargo(&["run", "--quiet"]);
        let written = std::fs::read_to_string(package.0.path().join("order-42.txt")).unwrap();
        assert!(written.starts_with("paid with token "), "{source}");
    }
}

/// The program uses the smallest feature set for a server, and does not depend on Tokio itself.
#[test]
fn metrics_reach_the_exporter() {
    const MAIN: &str = r#"fn main() {
        let metrics = metrics_exporter_prometheus::PrometheusBuilder::new().install_recorder().unwrap();
        assert!(tenure::blocking::connect("rediss://PLACE").unwrap_err().to_string().contains("feature redis"));
        let _lease = tenure::blocking::connect("redis://PLACE").unwrap().mutex("k").blocking_acquire().unwrap();
        print!("{}", metrics.render());
    }"#;
    let package = Package::new(
        "metrics-exporter-prometheus = { version = \"0.19\", default-features = false }\n\
         tenure = { path = \"PATH\", features = [\"redis-plain\"] }\n",
    );
    let server = RedisServer::start(Default::default()).unwrap();
    package.write("src/main.rs", &MAIN.replace("PLACE", &server.address().to_string()));
    let said = package.cargo(&["run", "--quiet"]);
    let holders = said.lines().filter(|line| line.starts_with("tenure_holders{") && line.ends_with("} 1"));
    assert_eq!(holders.count(), 1, "{said}");
}

//! Programs that are built outside of this workspace, as others build theirs.

use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;
use tenure_testkit::server::RedisServer;

/// A program with TLS of its own: rustls chooses a provider by itself only where there is exactly one. It makes its own connections before and after
/// ours, or chooses a provider at last.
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

/// A package with these dependencies, beside the library.
struct Package(TempDir);

impl Package {
    fn new(dependencies: &str) -> Package {
        let folder = TempDir::new().unwrap();
        std::fs::copy(root().join("Cargo.lock"), folder.path().join("Cargo.lock")).unwrap();
        // All are built in one folder, so each needs a name of its own.
        let head = format!(
            "[package]\nname = \"outside{}\"\nedition = \"2024\"\n[workspace]\n[profile.dev]\ndebug = false\nincremental = false\n[dependencies]\n",
            rand::random::<u32>()
        );
        let dependencies = dependencies.replace("PATH", &root().join("crates/tenure").display().to_string());
        std::fs::write(folder.path().join("Cargo.toml"), format!("{head}{dependencies}")).unwrap();
        std::fs::create_dir(folder.path().join("src")).unwrap();
        Package(folder)
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.0.path().join(name), text).unwrap();
    }

    fn cargo(&self, words: &[&str]) -> String {
        cargo(self.0.path(), words)
    }
}

fn cargo(folder: &Path, words: &[&str]) -> String {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(words).current_dir(folder).env("CARGO_TARGET_DIR", root().join("target/outside"));
    let ended = cargo.output().unwrap();
    let [out, err] = [&ended.stdout[..], &ended.stderr].map(String::from_utf8_lossy);
    assert!(ended.status.success(), "{words:?}: {out}{err}");
    out.into_owned()
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize().unwrap()
}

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

/// The public tests and the examples of the first version that may have had users.
#[test]
fn what_was_written_for_7c6409b_goes_on() {
    let package = Package::new(
        "futures-util = \"0.3\"\nmetrics = \"0.24\"\nsqlx = { version = \"0.9\", features = [\"any\"] }\n\
         metrics-util = { version = \"0.20\", features = [\"debugging\"] }\ntempfile = \"3\"\nasync-trait = \"0.1\"\n\
         tokio = { version = \"1\", features = [\"full\", \"test-util\"] }\nrand = \"0.9\"\n\
         rustix = { version = \"1\", features = [\"process\"] }\n\
         tenure = { path = \"PATH\", features = [\"full\", \"tls-ring\"], default-features = false }\n",
    );
    package.write("src/lib.rs", "");
    let released = root().join("released/7c6409b/library");
    for part in ["tests", "examples"] {
        std::os::unix::fs::symlink(released.join(part), package.0.path().join(part)).unwrap();
    }
    // That version reported an engine that does not reply as a busy key.
    let mended = "policy::who_waits_gives_up_at_the_limit_and_not_before";
    package.cargo(&["test", "--quiet", "--examples", "--test", "it", "--", "--skip", mended]);
}

/// By the README's own lines. The git URL leads to what is committed.
#[test]
fn the_program_of_the_readme_runs_from_a_package_and_from_git() {
    let readme = std::fs::read_to_string(root().join("README.md")).unwrap();
    let block = |start: &str| readme.split(start).nth(1).unwrap().split("```").next().unwrap();
    // Each crate is built from its package alone.
    cargo(
        &root(),
        &["package", "--workspace", "--exclude=xtask", "--exclude=tenure-seckill", "--allow-dirty"],
    );
    let (unpacked, name) = (TempDir::new().unwrap(), concat!("tenure-", env!("CARGO_PKG_VERSION")));
    let file = root().join(format!("target/outside/package/{name}.crate"));
    assert!(Command::new("tar").arg("-xf").arg(file).current_dir(&unpacked).status().unwrap().success());
    let server = RedisServer::start(Default::default()).unwrap();
    for source in
        [format!("path = {:?}", unpacked.path().join(name)), format!("git = \"file://{}\"", root().display())]
    {
        let package = Package::new(&block("[dependencies]\n").replace("git = \"REPOSITORY\"", &source));
        package.write(
            "src/main.rs",
            &block("```rust,no_run\n").replace("127.0.0.1:6379", &server.address().to_string()),
        );
        assert!(package.cargo(&["run", "--quiet"]).starts_with("held with token "), "{source}");
    }
}

/// By the leanest build that there is for a server, and without tokio.
#[test]
fn metrics_reach_the_exporters_of_both_versions() {
    const MAIN: &str = r#"fn main() {
        let old = old::PrometheusBuilder::new().install_recorder().unwrap();
        let new = new::PrometheusBuilder::new().install_recorder().unwrap();
        assert!(tenure::blocking::connect("rediss://PLACE").unwrap_err().to_string().contains("feature redis"));
        let _lease = tenure::blocking::connect("redis://PLACE").unwrap().mutex("k").blocking_acquire().unwrap();
        print!("{}{}", old.render(), new.render());
    }"#;
    let exporter = "package = \"metrics-exporter-prometheus\", default-features = false";
    let package = Package::new(&format!(
        "old = {{ {exporter}, version = \"0.18\" }}\nnew = {{ {exporter}, version = \"0.19\" }}\n\
         tenure = {{ path = \"PATH\", features = [\"redis-plain\"] }}\n"
    ));
    let server = RedisServer::start(Default::default()).unwrap();
    package.write("src/main.rs", &MAIN.replace("PLACE", &server.address().to_string()));
    let said = package.cargo(&["run", "--quiet"]);
    let holders = said.lines().filter(|line| line.starts_with("tenure_holders{") && line.ends_with("} 1"));
    assert_eq!(holders.count(), 2, "{said}");
}

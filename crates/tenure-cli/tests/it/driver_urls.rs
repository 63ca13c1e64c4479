//! URLs from the configuration of applications, and passwords from where libpq finds them, in every subcommand.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use tenure_lab::server::{PostgresOptions, PostgresServer};

use crate::examined::{assert_levels, examined, levels};
use crate::support::{Launch, Setup, tenure, with_long_timeout};

/// The subcommands that connect to a database, each in its own way.
const DATABASE_COMMANDS: [&[&str]; 4] =
    [&["init"], &["run", "k", "--", "true"], &["prune"], &["fence", "show", "-"]];

/// Asserts that a client with `url` is excluded by a holder with `plain`, and so locks in the same place.
fn assert_same_lock(plain: &str, url: &str, key: &str) {
    let program = env!("CARGO_BIN_EXE_tenure");
    let inner =
        ["env", "-u", "TENURE_OWNERS", program, "run", "--engine", url, "--no-wait", key, "--", "true"];
    tenure(&["run", "--engine", plain, key, "--"]).args(inner).exits(75);
}

#[test]
fn database_urls_of_other_drivers_work_in_every_subcommand() {
    let setup = Setup::new();
    let stores = setup.stores();
    let postgres = &stores.postgres;
    let mariadb = &stores.mariadb;
    let port = postgres.address().port();
    let database = postgres.database();
    let login = postgres.login().replace(':', "&password=");
    let libpq = format!(
        "postgresql:///?host=127.0.0.1,127.0.0.1&port=1,{port}&dbname={database}&user={login}&keepalives_idle=5\
         &search_path=app,public&serverVersion=15&sslmode=prefer&statement-cache-capacity=100"
    );
    let unknown_role = with_long_timeout(&format!("{libpq}&role=nobody"));
    tenure(&["run", "k", "--", "true"]).env("TENURE_URL", &unknown_role).exits(64).says("check role=");
    let go = mariadb.url().replace('@', "@tcp(").replace(&format!("/{}", mariadb.database()), ")/other");
    let go = format!("{go}?database={}&parseTime=true&loc=UTC&tls=false", mariadb.database());
    for (plain, url) in [(postgres.url(), libpq), (mariadb.url(), go)] {
        let url = setup.with_test_prefix(&url);
        for words in DATABASE_COMMANDS {
            tenure(words).env("TENURE_URL", &url).exits(0);
        }
        assert_same_lock(&setup.with_test_prefix(&plain), &url, "k");
    }
}

#[test]
fn ignored_parameters_and_a_shared_redis_database_are_reported() {
    let setup = Setup::with_password("hush");
    let address = setup.server.address();
    let url = with_long_timeout(&format!(
        "redis://{address}?password=hush&database=5&keyPrefix=a:&socket_timeout=5"
    ));
    assert_same_lock(&with_long_timeout(&format!("redis://:hush@{address}/5?prefix=a:")), &url, "k");
    setup
        .run_on(&url, &["-v", "k", "--", "true"])
        .exits(0)
        .says("another driver: socket_timeout\n")
        .omits("hush");
    setup.run_on(&url, &["--tick", "1", "job", "--", "true"]).exits(0).is_silent();

    setup.redis(&["SET", "cache:page", "html"]);
    let shared = with_long_timeout(&format!("redis://:hush@{address}"));
    let (own, shared) = std::thread::scope(|scope| {
        let shared = scope.spawn(|| examined(&[&shared]).0);
        (examined(&[&url]).0, shared.join().unwrap())
    });
    assert_levels(&own, &[("parameters", "note"), ("neighbors", "ok")]);
    assert!(own.to_string().contains("are ignored: socket_timeout"), "{own:#}");
    assert_levels(&shared, &[("neighbors", "note")]);
    assert!(levels(&shared, "parameters").is_empty(), "{shared:#}");
}

#[test]
fn an_address_that_is_not_a_url_of_a_store_gets_a_hint() {
    for (address, hint) in [
        ("http://127.0.0.1:1", "etcd://HOST:PORT"),
        ("https://127.0.0.1:1", "etcds://HOST:PORT"),
        ("app:hush@tcp(127.0.0.1:1)/shop", "mysql://USER"),
        ("host=127.0.0.1 password=hush", "postgres://USER"),
        ("sqlite:locks?mode=memory", "\"mode\""),
    ] {
        tenure(&["who", "--engine", address]).exits(64).says(hint).omits("hush");
    }
}

#[test]
fn every_subcommand_finds_the_password_where_libpq_does() {
    let setup = Setup::new();
    let options = PostgresOptions { password: Some("h:ush".to_owned()), ..PostgresOptions::default() };
    let server = PostgresServer::start(options).unwrap();
    let port = server.address().port();
    let database = server.database();
    // The first host is down, and has another password.
    let url = with_long_timeout(&format!("postgres://app@127.0.0.1:1,127.0.0.1:{port}/{database}"));
    let write = |name: &str, text: &str, mode: u32| {
        setup.write(name, text);
        std::fs::set_permissions(setup.file(name), Permissions::from_mode(mode)).unwrap();
    };
    let each = |variables: &[(&str, &str)]| {
        DATABASE_COMMANDS.map(|words| {
            let mut command: Command = tenure(words);
            command.env_remove("PGPASSWORD").env_remove("PGPASSFILE").current_dir(setup.file(""));
            command.env("HOME", setup.file("")).env("TENURE_URL", &url).envs(variables.iter().copied());
            command.finish()
        })
    };
    let right = format!("# shop\n*:1:*:*:wrong\n127.0.0.1:{port}:{database}:app:h\\:ush\r\n");
    write(".pgpass", &right, 0o600);
    for end in each(&[("PGPASSWORD", "")]) {
        end.exits(0);
    }
    write(".pgpass", "*:*:*:*:wrong\n", 0o600);
    write("other", &right, 0o400);
    for end in [("PGPASSWORD", "h:ush"), ("PGPASSFILE", "other")].into_iter().flat_map(|set| each(&[set])) {
        end.exits(0);
    }
    write(".pgpass", &right, 0o640);
    for (variable, reason) in
        [(("PGPASSFILE", ""), "chmod 600"), (("PGPASSFILE", "/dev/zero"), "regular file")]
    {
        for end in each(&[variable]) {
            end.exits(69).says("no password was sent").says(reason).omits("ush");
        }
    }
}

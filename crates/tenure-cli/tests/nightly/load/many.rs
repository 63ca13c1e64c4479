//! Many commands that compete for one key in a database.

use tenure_lab::patience::HANG;
use tenure_lab::server::{MariadbOptions, MariadbServer, PostgresOptions, PostgresServer};

use crate::support::{Setup, init};

#[test]
fn sixty_commands_on_one_key_of_a_database_all_acquire_it() {
    let setup = Setup::new();
    let mariadb = MariadbServer::start(MariadbOptions::default()).unwrap();
    let postgres = PostgresServer::start(PostgresOptions::default()).unwrap();
    for url in [mariadb.url(), postgres.url()] {
        init(&url);
        let job = ["k", "--", "sh", "-c", "sleep 0.1; echo x >> ran"];
        let all: Vec<_> = (0..60).map(|_| setup.run_on(&url, &job)).collect();
        for one in all {
            one.end_within(HANG * 5).exits(0);
        }
        assert_eq!(setup.until_written("ran").lines().count(), 60);
        setup.remove(&["ran"]);
    }
}

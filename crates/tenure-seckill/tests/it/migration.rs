//! The migration of the tables from format 1. The fixtures of the released versions are checked in `released/`.

use crate::support::TestDatabase;
use crate::support::served::{Log, Served, free_port, serve, wait_until};

#[test]
fn a_node_waits_with_the_migration_until_a_backup_has_ended() {
    for database in TestDatabase::production() {
        Served::start(&database.url(), "memory").open(1);
        database.run("alter table seckill_stock drop column epoch, drop column barrier");
        let backup = database.hold("select count(*) from seckill_stock");

        let mut command = serve(&database.url(), "memory");
        let log = Log::of(&mut command);
        let mut node = Served::spawn(command.args(["--dev", "--writers", "2"]), free_port());
        wait_until("the node says why it is not ready", || {
            assert_eq!(node.child.try_wait().unwrap(), None, "{}", log.text());
            log.text().contains("until the database is available")
        });

        drop(backup);
        node.until_ready();
        assert_eq!(node.buy_until_decided("ann").0, 201, "{}", database.product());
    }
}
